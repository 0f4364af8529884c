//! Runs single tests, with and without a mutant.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex, OnceLock},
    thread,
    time::{Duration, Instant},
};

use tempfile::{NamedTempFile, TempDir};

use crate::{catalog::Killer, schema::Mutation, tree::Executables};

const BASELINE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    Failed,
    TimedOut,
}

/// A successful run without a mutant.
pub(crate) struct Baseline {
    pub(crate) duration: Duration,
    /// The switched Rust mutants whose functions were called.
    pub(crate) reached: BTreeSet<String>,
}

type LazyBaseline = OnceLock<Option<Arc<Baseline>>>;

pub(crate) struct Runner {
    directory: PathBuf,
    pub(crate) shared: Executables,
    tests: Vec<Killer>,
    baselines: Mutex<BTreeMap<Killer, Arc<LazyBaseline>>>,
}

impl Runner {
    pub(crate) fn new(directory: &Path, shared: Executables) -> Self {
        let mut tests = Vec::new();
        for (target, executable) in &shared {
            let list =
                String::from_utf8(Command::new(executable).arg("--list").output().unwrap().stdout)
                    .unwrap();
            let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
            tests.extend(names.map(|name| Killer {
                target: target.clone(),
                test: name.to_owned(),
                seed: None,
            }));
        }
        Self { directory: directory.to_owned(), shared, tests, baselines: Mutex::default() }
    }

    /// Expands a filter to full test paths. An exact match excludes all others.
    pub(crate) fn matching(&self, filter: &Killer) -> Vec<Killer> {
        let tests: Vec<Killer> = (self.tests.iter())
            .filter(|test| test.target == filter.target && test.test.contains(&filter.test))
            .map(|test| Killer { seed: filter.seed, ..test.clone() })
            .collect();
        if tests.contains(filter) { vec![filter.clone()] } else { tests }
    }

    /// Runs a test without a mutant, at most once. Returns `None` unless it passes.
    pub(crate) fn baseline(&self, test: &Killer) -> Option<Arc<Baseline>> {
        let measure = || {
            let log = NamedTempFile::new().unwrap();
            // Some tests run the CLI as another user.
            fs::set_permissions(&log, fs::Permissions::from_mode(0o666)).unwrap();
            let started = Instant::now();
            let outcome = run(
                self.command(&self.shared, test).env("MUTANT_COVERAGE", log.path()),
                BASELINE_TIMEOUT,
            );
            let reached: BTreeSet<String> =
                fs::read_to_string(&log).unwrap().lines().map(str::to_owned).collect();
            (outcome == Outcome::Passed)
                .then(|| Arc::new(Baseline { duration: started.elapsed(), reached }))
        };
        let cell = Arc::clone(self.baselines.lock().unwrap().entry(test.clone()).or_default());
        cell.get_or_init(measure).clone()
    }

    fn command(&self, executables: &Executables, test: &Killer) -> Command {
        let mut command = Command::new(&executables[&test.target]);
        command
            .args(["--exact", &test.test, "--include-ignored"])
            .env_remove("SEED")
            .envs(test.seed.map(|seed| ("SEED", seed.to_string())))
            .env("RUST_BACKTRACE", "0")
            .env("PROPTEST_MAX_SHRINK_ITERS", "0")
            .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
            .current_dir(&self.directory);
        command
    }
}

/// A mutant, and a build that contains it.
pub(crate) struct Trial<'a> {
    pub(crate) runner: &'a Runner,
    pub(crate) mutation: &'a Mutation<'a>,
    pub(crate) executables: &'a Executables,
}

impl Trial<'_> {
    pub(crate) fn run(&self, test: &Killer, timeout: Duration) -> Outcome {
        run(self.runner.command(self.executables, test).envs(self.mutation.environment()), timeout)
    }

    /// Alternates runs without and with the mutant, to reject failures that are caused by load.
    pub(crate) fn is_reproducible(&self, test: &Killer) -> bool {
        let mut control = self.runner.command(&self.runner.shared, test);
        (0..2).all(|_| {
            run(&mut control, BASELINE_TIMEOUT) == Outcome::Passed && self.check(test).is_ok()
        })
    }

    /// Checks that a test passes without the mutant, and fails or hangs with it.
    pub(crate) fn check(&self, killer: &Killer) -> Result<(), String> {
        let mut error = format!("no test matches {}", killer.test);
        for test in self.runner.matching(killer) {
            let baseline = self
                .runner
                .baseline(&test)
                .ok_or_else(|| format!("{} fails without the mutant", test.test))?;
            if self.run(&test, baseline.duration * 5 + Duration::from_secs(30)) != Outcome::Passed {
                return Ok(());
            }
            error = format!("survived {}", killer.test);
        }
        Err(error)
    }
}

fn run(command: &mut Command, timeout: Duration) -> Outcome {
    // A test that is killed cannot remove its own files.
    let scratch = TempDir::new().unwrap();
    command
        .env("TMPDIR", scratch.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let (started, mut child) = (Instant::now(), command.spawn().unwrap());
    while started.elapsed() < timeout {
        match child.try_wait().unwrap() {
            Some(status) if status.success() => return Outcome::Passed,
            Some(_) => return Outcome::Failed,
            None => thread::sleep(Duration::from_millis(1) + started.elapsed() / 50),
        }
    }
    child.kill().and_then(|()| child.wait()).unwrap();
    Outcome::TimedOut
}

/// Processes the items on one thread per core, or on `JOBS` threads.
pub(crate) fn in_parallel<T>(items: impl Iterator<Item = T> + Send, process: impl Fn(T) + Sync) {
    let items = Mutex::new(items);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..std::env::var("JOBS").map_or(cores, |jobs| jobs.parse().unwrap()) {
            scope.spawn(|| std::iter::from_fn(|| items.lock().unwrap().next()).for_each(&process));
        }
    });
}
