//! A copy of the sources in which a rule is broken, and the tests that have to notice.

use std::{
    env, fmt,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::list::{Mutant, Witness};

/// After so long a run of tests hangs, or after three times what the unmutated sources need if that is more.
const HANGS_AFTER: Duration = Duration::from_secs(120);
/// Most mutants are noticed within so many, by an unoptimized build, which is made in a third of the time.
const FIRST_SCHEDULES: &str = "100";
/// Enough for every mutant of the list, with room for seeds that come out otherwise.
const SCHEDULES: &str = "4000";
/// What of the repository is copied.
const COPIED: [&str; 7] =
    ["Cargo.toml", "Cargo.lock", "src", "tests", "examples", "docs", "docker"];

pub(crate) struct Bench {
    /// The copy.
    tree: PathBuf,
    target: PathBuf,
    /// How many schedules a mutant gets.
    schedules: String,
    has_server: bool,
    hangs_after: Duration,
}

/// What came of one mutant.
pub(crate) struct Trial {
    pub(crate) fate: Fate,
    pub(crate) build: Duration,
    pub(crate) run: Duration,
}

pub(crate) enum Fate {
    Killed {
        by: String,
        /// Which schedule showed it.
        seed: Option<u64>,
        what: String,
    },
    Survived,
    /// The list is out of date: so often is its text in the file.
    Found(usize),
    NotCompiled(String),
    /// It takes a server to notice, and there is none.
    NoServer,
}

/// A part of the tests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Suite {
    /// The first schedules, and what every node has to do.
    Simulation,
    /// What is to happen in one situation, to the millisecond.
    Scenarios,
    /// The simulated tests with this in their name.
    Scenario(&'static str),
    Units,
    /// Those with this in their name.
    Servers(&'static str),
    Etcd(&'static str),
    /// Many schedules, for what nobody else notices.
    Search,
}

enum Run {
    Passed,
    Failed(String),
    Hung,
}

impl Bench {
    /// Copies the sources and has the suites pass that are to notice `mutants`: a mutant that fails
    /// together with the original is not killed.
    pub(crate) fn set_up(mutants: &[&Mutant]) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let tree = root.join("target/mutants/tree");
        if tree.exists() {
            fs::remove_dir_all(&tree).expect("the old copy can be removed");
        }
        for name in COPIED {
            copy(&root.join(name), &tree.join(name)).expect("the sources can be copied");
        }
        let mut bench = Self {
            tree,
            target: root.join("target/mutants/target"),
            schedules: env::var("RUNS").unwrap_or_else(|_| SCHEDULES.to_owned()),
            has_server: has_server(),
            hangs_after: HANGS_AFTER,
        };
        let mut suites: Vec<Suite> = Vec::new();
        for suite in mutants.iter().flat_map(|mutant| bench.suites(mutant.witness)) {
            if !suites.contains(&suite) {
                suites.push(suite);
            }
        }
        for suite in suites {
            let (built, build) = bench.build(suite);
            let (run, took) = bench.run(suite, &built.expect("the original compiles"));
            match run {
                Run::Passed => {}
                Run::Failed(output) => panic!("the original fails:\n{output}"),
                Run::Hung => panic!("the original hangs"),
            }
            bench.hangs_after = bench.hangs_after.max(took * 3);
            println!("the original passes: {suite}, built in {build:.1?}, run in {took:.1?}");
        }
        bench
    }

    /// Breaks one rule, sees who notices, and puts it right again.
    pub(crate) fn try_out(&self, mutant: &Mutant) -> Trial {
        let file = self.tree.join(mutant.file);
        let original = fs::read_to_string(&file).unwrap_or_default();
        let found = original.matches(mutant.text).count();
        if found != 1 {
            let (build, run) = Default::default();
            return Trial { fate: Fate::Found(found), build, run };
        }
        let mutated = original.replace(mutant.text, mutant.instead);
        fs::write(&file, mutated).expect("the copy can be changed");
        let trial = self.hunt(mutant.witness);
        fs::write(&file, original).expect("the copy can be changed");
        trial
    }

    /// Who is asked whether they notice, in this order: a schedule says most, and many take long.
    fn suites(&self, witness: Witness) -> Vec<Suite> {
        match witness {
            Witness::Simulation => {
                vec![Suite::Simulation, Suite::Units, Suite::Scenarios, Suite::Search]
            }
            Witness::Scenario(tests) => vec![Suite::Scenario(tests)],
            Witness::Units => vec![Suite::Units],
            Witness::Servers(tests) if self.has_server => vec![Suite::Servers(tests)],
            Witness::Etcd(tests) if runs("etcd") => vec![Suite::Etcd(tests)],
            Witness::Servers(_) | Witness::Etcd(_) => Vec::new(),
        }
    }

    fn hunt(&self, witness: Witness) -> Trial {
        let suites = self.suites(witness);
        let fate = if suites.is_empty() { Fate::NoServer } else { Fate::Survived };
        let mut trial = Trial { fate, build: Duration::ZERO, run: Duration::ZERO };
        for suite in suites {
            let (built, build) = self.build(suite);
            trial.build += build;
            let program = match built {
                Ok(program) => program,
                Err(output) => return Trial { fate: Fate::NotCompiled(output), ..trial },
            };
            let (run, took) = self.run(suite, &program);
            trial.run += took;
            match run {
                Run::Passed => {}
                Run::Failed(output) => {
                    return Trial { fate: Fate::killed(suite, &output), ..trial };
                }
                Run::Hung => return Trial { fate: Fate::hung(suite), ..trial },
            }
        }
        trial
    }

    /// The program of a suite, or what the compiler says.
    fn build(&self, suite: Suite) -> (Result<PathBuf, String>, Duration) {
        let started = Instant::now();
        let cargo = env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
        let output = Command::new(cargo)
            .args(["test", "--no-run", "--color", "never"])
            .args(suite.target())
            .arg("--target-dir")
            .arg(&self.target)
            .env("CARGO_INCREMENTAL", "1")
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            .current_dir(&self.tree)
            .output()
            .expect("cargo runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        // `  Executable tests/sim/main.rs (path)`
        let mut lines = said.lines().filter(|line| line.trim_start().starts_with("Executable"));
        let program = lines.find_map(|line| line.rsplit_once('(')?.1.strip_suffix(')'));
        let built = match program {
            Some(program) if output.status.success() => Ok(self.tree.join(program)),
            _ => Err(said),
        };
        (built, started.elapsed())
    }

    fn run(&self, suite: Suite, program: &Path) -> (Run, Duration) {
        // Into a file: a pipe that nobody reads would stop the tests. `--nocapture` has it say at once what fails.
        let log = self.target.join("output");
        let to_log = File::create(&log).expect("the output can be written");
        let started = Instant::now();
        let mut tests = Command::new(program)
            .args(suite.tests())
            .arg("--nocapture")
            .env("RUNS", if suite == Suite::Search { &self.schedules } else { FIRST_SCHEDULES })
            .env("RUST_BACKTRACE", "0")
            .env_remove("FROM")
            .env_remove("SEED")
            .current_dir(&self.tree)
            .stdin(Stdio::null())
            .stderr(to_log.try_clone().expect("the output can be written"))
            .stdout(to_log)
            .spawn()
            .expect("the tests start");
        let has_servers = matches!(suite, Suite::Servers(_) | Suite::Etcd(_));
        let mut run = Run::Hung;
        while started.elapsed() < self.hangs_after {
            let status = tests.try_wait().expect("the tests end");
            let output = fs::read(&log).expect("the output can be read");
            let output = String::from_utf8_lossy(&output).into_owned();
            if status.is_some_and(|status| status.success()) {
                run = Run::Passed;
                break;
            }
            // One test that notices is enough, unless others may be just starting servers: these would stay.
            if status.is_some() || !has_servers && first_failed(&output).is_some() {
                run = Run::Failed(output);
                break;
            }
            thread::sleep(Duration::from_millis(50));
        }
        tests.kill().expect("the tests can be ended");
        tests.wait().expect("the tests end");
        (run, started.elapsed())
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_file() {
        fs::create_dir_all(to.parent().expect("a file is in a folder"))?;
        fs::copy(from, to)?;
        return Ok(());
    }
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

/// Whether the tests find a server binary, by the same rules as theirs.
fn has_server() -> bool {
    let named = env::var("QUORUMLOCK_SERVER").ok();
    let names =
        named.map_or(vec!["redis-server".to_owned(), "valkey-server".to_owned()], |n| vec![n]);
    names.iter().any(|name| runs(name))
}

fn runs(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}

impl Suite {
    /// What to build of it.
    fn target(self) -> &'static [&'static str] {
        match self {
            Self::Simulation | Self::Scenario(_) => &["--features", "sim", "--test", "sim"],
            Self::Scenarios | Self::Search => &["--release", "--features", "sim", "--test", "sim"],
            Self::Units => &["--features", "sim", "--lib"],
            Self::Servers(_) => &["--features", "sim", "--test", "redis"],
            Self::Etcd(_) => &["--features", "sim,etcd,postgres", "--test", "etcd"],
        }
    }

    /// Which tests to run.
    fn tests(self) -> Vec<&'static str> {
        match self {
            Self::Simulation => {
                vec!["no_schedule_breaks_a_promise", "what_was_mended", "conformance"]
            }
            Self::Scenarios => {
                vec![
                    "holding::",
                    "waiting::",
                    "behaviours::",
                    "assumptions::",
                    "nodes::",
                    "far::",
                    "jobs::",
                    "leading::",
                    "several::",
                    "permits::",
                ]
            }
            Self::Search => vec!["no_schedule_breaks_a_promise"],
            // Without the search through the model, which takes longer than a mutant may.
            Self::Units => vec!["--skip", "fence::model"],
            Self::Scenario(tests) | Self::Servers(tests) | Self::Etcd(tests) => vec![tests],
        }
    }
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Simulation | Self::Search => f.write_str("simulation"),
            Self::Scenarios => f.write_str("scenario"),
            Self::Scenario(tests) => write!(f, "scenario ({tests})"),
            Self::Units => f.write_str("unit test"),
            Self::Servers(tests) => write!(f, "servers ({tests})"),
            Self::Etcd(tests) => write!(f, "etcd ({tests})"),
        }
    }
}

impl Fate {
    fn killed(suite: Suite, output: &str) -> Self {
        let failed = first_failed(output);
        let (seed, violation) = first_violation(output).unzip();
        let panicked = || output.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
        let what = violation.or_else(panicked).unwrap_or("no message").trim().to_owned();
        let by = match (suite, failed) {
            (Suite::Simulation | Suite::Search, _) if seed.is_some() => "schedule".to_owned(),
            (_, Some(test)) => format!("{suite}: {test}"),
            (_, None) => format!("{suite}: the run broke off"),
        };
        Self::Killed { by, seed, what }
    }

    fn hung(suite: Suite) -> Self {
        Self::Killed {
            by: format!("{suite}: hang"),
            seed: None,
            what: "a run without end".to_owned(),
        }
    }

    pub(crate) fn killer(&self) -> &str {
        match self {
            Self::Killed { by, .. } => by,
            Self::Survived => "SURVIVED",
            Self::Found(_) => "NOT FOUND",
            Self::NotCompiled(_) => "NOT COMPILED",
            Self::NoServer => "(no server)",
        }
    }

    pub(crate) fn seed(&self) -> Option<u64> {
        match self {
            Self::Killed { seed, .. } => *seed,
            Self::Survived | Self::Found(_) | Self::NotCompiled(_) | Self::NoServer => None,
        }
    }

    pub(crate) fn is_failure(&self) -> bool {
        match self {
            Self::Survived | Self::Found(_) | Self::NotCompiled(_) => true,
            Self::Killed { .. } | Self::NoServer => false,
        }
    }
}

impl fmt::Display for Fate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Killed { by, seed: Some(seed), what } => write!(f, "{by}, seed {seed}: {what}"),
            Self::Killed { by, seed: None, what } => write!(f, "{by}: {what}"),
            Self::Survived => f.write_str("SURVIVED: no test noticed"),
            Self::Found(times) => write!(f, "its text is in the file {times} times, not once"),
            Self::NotCompiled(output) => write!(f, "does not compile:\n{output}"),
            Self::NoServer => f.write_str("not tried: no server on this machine"),
        }
    }
}

/// The name of the first test that failed.
fn first_failed(output: &str) -> Option<&str> {
    output.lines().find_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"))
}

/// The first schedule that failed, and how: `seed 7 violates [`, and the violations line by line.
///
/// Each thread of a run ends at its first. Since they take the seeds in order, the least of them is
/// the least of all.
fn first_violation(output: &str) -> Option<(u64, &str)> {
    let lines: Vec<&str> = output.lines().collect();
    let violations = lines.windows(2).filter_map(|pair| {
        let seed = pair[0].strip_prefix("seed ")?.strip_suffix(" violates [")?;
        Some((seed.parse().ok()?, pair[1]))
    });
    violations.min_by_key(|(seed, _)| *seed)
}
