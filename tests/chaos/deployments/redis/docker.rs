//! Servers in containers, published on 127.0.0.1.
//!
//! A container outlives a killed run, so a watcher process removes it. If the watcher is killed too,
//! the next run does that: a label identifies the owner, which leaves concurrent runs unaffected.

use std::{
    env, fs,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use crate::support::{process::free_port, wall_clock::WallClock};

/// The image that `docker/build-images` builds, and the official one.
const IMAGES: [&str; 2] = ["quorumlock/redis:8.0", "redis:8"];
/// The container labels for the owner's [`machine`] and its [`identity`] there.
const MACHINE_LABEL: &str = "quorumlock.chaos.host";
const OWNER_LABEL: &str = "quorumlock.chaos";
/// Commands can fail on a busy machine, and an earlier connection can still occupy the port.
const ATTEMPTS: usize = 20;

pub(super) struct Image {
    name: String,
    /// The path of the clock shim, if the image has one.
    pub(super) shim: Option<String>,
}

impl Image {
    /// Returns the local image that `QUORUMLOCK_IMAGE` names, or else one of the defaults.
    pub(super) fn find() -> Option<Self> {
        let names = env::var("QUORUMLOCK_IMAGE").map(|name| vec![name]);
        names.unwrap_or_else(|_| IMAGES.map(Into::into).into()).into_iter().find_map(|name| {
            let format = r#"--format={{index .Config.Labels "quorumlock.clock_shim"}}"#;
            let shim = docker(&["image", "inspect", format, &name]).ok()?;
            Some(Self { name, shim: shim.starts_with('/').then_some(shim) })
        })
    }
}

pub(super) struct Container {
    name: String,
    port: u16,
    pub(super) clock: WallClock,
    /// Removes the container once its stdin closes.
    watcher: Child,
}

impl Container {
    /// Starts a server with these arguments. It sees `dir` under the same path.
    pub(super) fn start(image: &Image, dir: &Path, args: &[&str]) -> Self {
        remove_orphans();
        let (port, owner) = (free_port(), identity(&process::id().to_string()).unwrap());
        let name = format!("quorumlock-chaos-{owner}-{port}");
        // A separate process group shields the watcher from terminal signals.
        let watcher = Command::new("sh")
            .args(["-c", r#"read -r _; docker rm --force --volumes "$0""#, &name])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn();
        let clock = WallClock::create(dir.join("clock"));
        let container = Self { name, port, clock, watcher: watcher.unwrap() };
        let user = fs::metadata(dir).unwrap();
        let options = [
            format!("--name={}", container.name),
            format!("--label={OWNER_LABEL}={owner}"),
            format!("--label={MACHINE_LABEL}={}", machine()),
            format!("--publish=127.0.0.1:{port}:6379"),
            // The runner must be able to replace the server's files.
            format!("--user={}:{}", user.uid(), user.gid()),
            format!("--volume={0}:{0}", dir.display()),
            format!("--env=QUORUMLOCK_CLOCK={}", container.clock.path().display()),
            format!("--env=LD_PRELOAD={}", image.shim.as_deref().unwrap_or_default()),
        ];
        let options = options.each_ref().map(String::as_str);
        let server = [&image.name, "redis-server", "--protected-mode", "no"];
        docker(&[&["create"], &options[..], &server, args].concat()).unwrap();
        container.start_again();
        container
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn signal(&self, signal: &str) {
        insist(&["kill", "--signal", signal, &self.name]);
    }

    /// Stops the server, and kills it after this many seconds, or at once if that is zero.
    pub(super) fn stop(&self, seconds: u64) {
        if seconds == 0 {
            self.signal("KILL");
        }
        insist(&["stop", "-t", &seconds.to_string(), &self.name]);
    }

    pub(super) fn start_again(&self) {
        insist(&["start", &self.name]);
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Waiting closes the watcher's stdin.
        self.watcher.wait().ok();
    }
}

/// Removes the containers whose owners on this machine have exited.
fn remove_orphans() {
    let filter = format!("--filter=label={MACHINE_LABEL}={}", machine());
    let format = format!("--format={{{{.ID}}}} {{{{.Label {OWNER_LABEL:?}}}}}");
    let containers = docker(&["ps", "--all", &filter, &format]).unwrap();
    for (container, owner) in containers.lines().filter_map(|line| line.split_once(' ')) {
        if owner.split('-').next().and_then(identity).as_deref() != Some(owner) {
            docker(&["rm", "--force", "--volumes", container]).ok();
        }
    }
}

/// Identifies the current boot and PID namespace.
fn machine() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").unwrap().display())
}

/// Returns a process's ID and start time, which together are unique, unless it has exited.
fn identity(pid: &str) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The start time is the twentieth field after the command's name.
    Some(format!("{pid}-{}", stat.rsplit_once(')')?.1.split_whitespace().nth(19)?))
}

fn insist(args: &[&str]) {
    for _ in 1..ATTEMPTS {
        if docker(args).is_ok() {
            return;
        }
        thread::sleep(Duration::from_millis(200));
    }
    docker(args).unwrap();
}

/// Runs a Docker command, and returns its stdout, or its stderr if it fails.
fn docker(args: &[&str]) -> Result<String, String> {
    // Ctrl-C must not interrupt the command, or a container could be created after its removal.
    let output = Command::new("docker").args(args).process_group(0).output();
    let output = output.map_err(|error| error.to_string())?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
