//! Tracks which run owns each container, process and directory, so that cleanup after a killed run
//! does not affect concurrent runs.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::{self, Child, Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

use std::os::unix::process::CommandExt;

use rustix::process::{Pid, Signal, kill_process};

use crate::{clock, masters::docker};

/// The container label that identifies the run.
pub(crate) const LABEL: &str = "quorumlock.chaos";
/// The container label that identifies the run's host and PID namespace.
pub(crate) const HOST_LABEL: &str = "quorumlock.chaos.host";

/// Files in the run directory: the process list, and a flag that preserves the directory.
const PROCESSES: &str = "processes";
const KEPT: &str = "kept";

/// One run of the suite.
#[derive(Debug)]
pub(crate) struct Run {
    /// The process ID, its start time and a random suffix.
    pub(crate) id: String,
    pub(crate) dir: PathBuf,
    watcher: Child,
}

impl Run {
    /// Cleans up after killed runs and starts a new run.
    pub(crate) fn begin() -> Self {
        sweep();
        let pid = process::id();
        let id = format!("{pid}-{}-{:04x}", started(pid).unwrap(), rand::random::<u16>());
        let dir = runs().join(&id);
        fs::create_dir_all(&dir).expect("a folder for the run");
        // The watcher's stdin closes if this process is killed. A separate process group shields it
        // from terminal signals.
        let watcher = Command::new(env::current_exe().expect("this program"))
            .args(["clear-up", &id])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("cannot start the cleanup process");
        Self { id, dir, watcher }
    }

    /// Preserves the run directory for debugging.
    pub(crate) fn keep(&self) {
        fs::write(self.dir.join(KEPT), "").expect("the folder of the run");
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.watcher.kill().ok();
        self.watcher.wait().ok();
        // A panic is a failure as well.
        if thread::panicking() {
            self.keep();
            eprintln!("chaos: broke off. Logs: {}", self.dir.display());
        }
        if !self.dir.join(KEPT).exists() {
            fs::remove_dir_all(&self.dir).ok();
        }
    }
}

/// Records a child process, so that it can be cleaned up if the run is killed.
pub(crate) fn note(dir: &Path, pid: u32) {
    use io::Write as _;
    let Some(started) = started(pid) else { return };
    let file = fs::OpenOptions::new().create(true).append(true).open(dir.join(PROCESSES));
    writeln!(file.expect("the folder of the run"), "{pid} {started}").expect("a line");
}

/// Waits for the run to exit, then cleans up.
pub(crate) fn clear_up_after(run: &str) -> ExitCode {
    io::copy(&mut io::stdin(), &mut io::sink()).ok();
    let patience = clock::now() + Duration::from_secs(10);
    while is_alive(run) && clock::now() < patience {
        clock::sleep_until(clock::now() + Duration::from_millis(20));
    }
    sweep();
    ExitCode::SUCCESS
}

/// Removes the leftovers of finished runs.
fn sweep() {
    for entry in fs::read_dir(runs()).into_iter().flatten().flatten() {
        let (dir, name) = (entry.path(), entry.file_name());
        if is_alive(&name.to_string_lossy()) {
            continue;
        }
        let processes = fs::read_to_string(dir.join(PROCESSES)).unwrap_or_default();
        for (pid, since) in processes.lines().filter_map(|line| line.split_once(' ')) {
            let (Ok(pid), Ok(raw)) = (pid.parse(), pid.parse()) else { continue };
            if started(pid).is_some_and(|started| started.to_string() == since) {
                let pid = Pid::from_raw(raw).expect("a process");
                kill_process(pid, Signal::KILL).ok();
            }
        }
        if !dir.join(KEPT).exists() {
            fs::remove_dir_all(&dir).ok();
        }
    }
    docker::sweep(&host(), is_alive);
}

/// Returns the parent directory of all runs in this working copy.
fn runs() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("chaos")
}

/// Identifies the current boot and PID namespace.
pub(crate) fn host() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let part = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    format!("{} {}", boot.trim(), part.display())
}

fn is_alive(run: &str) -> bool {
    let mut parts = run.split('-');
    let pid = parts.next().and_then(|pid| pid.parse().ok());
    pid.and_then(started).is_some_and(|since| parts.next() == Some(&since.to_string()))
}

/// Returns a process's start time in ticks since boot, or `None` if it has exited.
fn started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    // `fields` starts at the state, which is field 3 of the file. The start time is field 22.
    if matches!(*fields.first()?, "Z" | "X") { None } else { fields.get(19)?.parse().ok() }
}
