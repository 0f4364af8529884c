//! Finding a server binary and a port for it, starting a process that does not outlive the test
//! process, and pausing it.

mod template;

use std::{
    collections::hash_map::RandomState,
    env, fs,
    hash::BuildHasher,
    io, mem,
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

pub use self::template::Templates;

/// Names the server binary to test against; without it, the first of [`BINARIES`] on the PATH.
const BINARY_VARIABLE: &str = "QUORUMLOCK_SERVER";
const BINARIES: [&str; 2] = ["redis-server", "valkey-server"];

/// Where the ports of servers start; see [`free_port`].
const PORTS_FROM: u16 = 10_000;
/// How many ports there are to choose from.
const PORTS: u64 = 22_000;
const PORT_PROBES: u32 = 100;

const FREEZE_LIMIT: Duration = Duration::from_mins(1);

/// Returns a free TCP port. Reserves it against other tests by binding the same UDP port until this
/// process exits.
///
/// The port is below the ephemeral range (32768 and up on Linux). An ephemeral port could be
/// reassigned while its server is down, and a retrying client could even connect to itself.
pub fn free_port() -> u16 {
    (0..PORT_PROBES).map(random_port).find(|port| reserve(*port)).expect("a free port")
}

/// Like [`free_port`], but also reserves the Cluster bus port, below the ephemeral range.
pub fn free_cluster_port() -> u16 {
    let is_free =
        |port: &u16| bus_port(*port) < 32_768 && reserve(*port) && reserve(bus_port(*port));
    (0..PORT_PROBES).map(random_port).find(is_free).expect("a free pair of ports")
}

/// The default bus port of the Cluster node at `port`.
pub fn bus_port(port: u16) -> u16 {
    port.saturating_add(10_000)
}

fn reserve(port: u16) -> bool {
    let kept = UdpSocket::bind(("127.0.0.1", port));
    kept.map(mem::forget).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok()
}

fn random_port(probe: u32) -> u16 {
    // `RandomState` is randomly keyed, which provides randomness without a dependency.
    let offset = RandomState::new().hash_one(probe) % PORTS;
    u16::try_from(offset).map_or(PORTS_FROM, |offset| PORTS_FROM.saturating_add(offset))
}

/// The server to test against. Panics if there is none: a skipped test would look like a passed one.
pub fn server_binary() -> PathBuf {
    if let Some(binary) = env::var_os(BINARY_VARIABLE) {
        return binary.into();
    }
    BINARIES.into_iter().find_map(find_on_path).unwrap_or_else(|| {
        panic!(
            "these tests need a Redis server: install redis-server (Debian and Ubuntu: `apt-get \
             install redis-server`, macOS: `brew install redis`) or valkey-server, or set \
             {BINARY_VARIABLE} to the path of one"
        )
    })
}

pub fn find_on_path(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Builds a command that, if `setpriv` is available, is killed when the test process exits, even if
/// no destructors run.
pub fn mortal_command(program: PathBuf) -> Command {
    if !dies_with_us() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// Whether `setpriv` exists and supports `--pdeathsig`. The `BusyBox` version does not.
pub fn dies_with_us() -> bool {
    static DIES_WITH_US: OnceLock<bool> = OnceLock::new();
    *DIES_WITH_US.get_or_init(|| {
        Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "true"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    })
}

/// Work for the thread that starts all processes.
struct Spawn {
    command: Command,
    done: mpsc::Sender<io::Result<Child>>,
}

/// Starts a process from a thread that lives as long as the test process.
///
/// The parent-death signal of [`mortal_command`] fires when the spawning thread exits, and test
/// threads are short-lived.
#[track_caller]
pub fn spawn(command: Command) -> Child {
    static SPAWNER: OnceLock<mpsc::Sender<Spawn>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (work, works) = mpsc::channel::<Spawn>();
        let serve = move || {
            for Spawn { mut command, done } in works {
                done.send(command.spawn()).ok();
            }
        };
        thread::Builder::new().name("spawner".to_owned()).spawn(serve).expect("a thread");
        work
    });
    let (done, child) = mpsc::channel();
    spawner.send(Spawn { command, done }).expect("the spawner never ends");
    child.recv().expect("the spawner answers").expect("the server can be started")
}

/// Gives later children the default action for `signal`, even if this process ignores it, as it does
/// with SIGHUP under `nohup` and with SIGINT in the background of a script.
pub fn stop_ignoring(signal: Signal) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.map_or(0, |mask| u64::from_str_radix(mask.trim(), 16).unwrap());
    if ignored & (1 << (signal.as_raw() - 1)) != 0 {
        // Children do not inherit a handler, and this one has no effect.
        signal_hook::flag::register(signal.as_raw(), Arc::default()).unwrap();
    }
}

/// Like [`freeze_if_alive`], but panics if the process has exited.
#[track_caller]
pub fn freeze(pid: u32) {
    freeze_if_alive(pid);
    assert_eq!(process_state(pid), Some('T'), "process {pid} has exited");
}

/// Pauses a process, and waits until all its threads have stopped or exited.
///
/// `SIGSTOP` is delivered to one thread. The others keep serving requests until that thread is
/// scheduled.
#[track_caller]
pub fn freeze_if_alive(pid: u32) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), Signal::STOP).ok();
    let started = Instant::now();
    while !thread_ids(pid).into_iter().filter_map(process_state).all(|state| "TZX".contains(state))
    {
        assert!(started.elapsed() < FREEZE_LIMIT, "process {pid} did not stop");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Without `/proc`, returns only the process ID.
fn thread_ids(pid: u32) -> Vec<u32> {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return vec![pid] };
    tasks.filter_map(|task| task.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// The state letter of a process or thread, 'T' for a stopped one; `None` if it does not exist.
pub fn process_state(pid: u32) -> Option<char> {
    if !Path::new("/proc/self/stat").exists() {
        return process_state_from_ps(pid);
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the program comes first, in parentheses, and may hold anything.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.trim_start().chars().next()
}

/// The fallback for systems without `/proc`, such as macOS.
fn process_state_from_ps(pid: u32) -> Option<char> {
    let ps = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
    String::from_utf8_lossy(&ps.expect("ps").stdout).trim_start().chars().next()
}
