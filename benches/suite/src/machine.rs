//! Describes the hardware and software used for a run.

use std::{fs, process::Command, thread};

use crate::{child::Running, previous};

/// Describes the CPU, memory and kernel.
pub fn describe() -> String {
    let cores = thread::available_parallelism().map_or(0, usize::from);
    let model = field("/proc/cpuinfo", "model name").unwrap_or_else(|| "unknown".to_owned());
    let memory = field("/proc/meminfo", "MemTotal")
        .and_then(|size| size.split(' ').next()?.parse::<f64>().ok())
        .map_or(0.0, |kib| kib / 1_048_576.0);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    // Strip the build suffix.
    let kernel = kernel.trim().split('-').next().unwrap_or_default().to_owned();
    let hypervisor =
        fs::read_to_string("/proc/cpuinfo").unwrap_or_default().contains(" hypervisor");
    let kind = if hypervisor { "virtual machine" } else { "machine" };
    format!("{kind} with {cores} cores ({model}), {memory:.0} GiB, Linux {kernel}")
}

/// Returns the server and library versions.
pub fn versions() -> Vec<String> {
    let server = crate::support::process::server_binary();
    let server = output(server.to_str().unwrap_or("redis-server"), "--version");
    let server = server.split(' ').find_map(|word| word.strip_prefix("v=").map(str::to_owned));
    let mut versions = vec![
        format!("quorumlock {} at commit {}", locked("quorumlock"), commit()),
        format!("Redis {}, persistence disabled", server.unwrap_or_else(|| "unknown".to_owned())),
    ];
    if let Some(program) = previous::program() {
        let version = Running::start_program(program, &["version"]).line();
        versions.insert(1, format!("the previous release {version}"));
    }
    let libraries = ["rslock", "redis", "sqlx", "tokio"];
    versions.extend(libraries.iter().map(|name| format!("{name} {}", locked(name))));
    if let Some(postgres) = crate::postgres::server::binary() {
        let version = output(&postgres.to_string_lossy(), "--version");
        versions
            .extend(version.split_whitespace().nth(2).map(|number| format!("PostgreSQL {number}")));
    }
    if let Some(mysql) = crate::support::mysql::find_binary() {
        let version = output(&mysql.to_string_lossy(), "--version");
        versions.extend(version.split_whitespace().nth(2).map(|number| format!("mysqld {number}")));
    }
    if cfg!(feature = "etcd") {
        let etcd = output("etcd", "--version");
        let etcd = etcd.lines().next().unwrap_or_default().replace(" Version:", "");
        versions.push(format!("{etcd}, which writes to disk before replying"));
        versions.push(format!("etcd-client {}", locked("etcd-client")));
    }
    versions
}

/// Returns the last commit that changed the library or this suite.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(env!("CARGO_MANIFEST_DIR")).args(arguments);
        let output = git.args(["--", ".", "../../src", "../../Cargo.toml"]).output();
        output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let changes =
        if git(&["status", "--short"]).is_empty() { "" } else { " with uncommitted changes" };
    format!("`{}`{changes}", git(&["log", "-1", "--format=%h"]))
}

/// Returns the versions of the named crate in `Cargo.lock`.
pub fn locked(name: &str) -> String {
    let lock = include_str!("../Cargo.lock");
    let packages = lock
        .split("[[package]]")
        .filter(|package| package.lines().any(|line| line == format!("name = \"{name}\"")));
    let versions = packages
        .filter_map(|package| package.lines().find_map(|line| line.strip_prefix("version = ")));
    versions.map(|version| version.trim_matches('"')).collect::<Vec<_>>().join(" and ")
}

fn field(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

fn output(program: &str, argument: &str) -> String {
    let output = Command::new(program).arg(argument).output();
    output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned())
}
