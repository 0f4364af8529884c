//! `tests/run` on a machine that consists of stubs, so that nothing is installed or built.

use std::{env, fs, os::unix::fs::symlink, process::Command};

use tempfile::TempDir;

use crate::{files_under, read, root};

const PROGRAMS: [&str; 8] =
    ["redis-server", "postgres", "pgbouncer", "mariadbd", "etcd", "protoc", "openssl", "python3"];
const INCOMPLETE: i32 = 77;

/// A copy of the scripts, and a `PATH` on which the user is not root and `sudo` is refused.
struct Machine(TempDir);

impl Machine {
    fn without(missing: &[&str]) -> Self {
        let machine = Self(TempDir::new().unwrap());
        let dir = machine.0.path();
        for folder in
            ["bin", "tests/support", "tests/redis", "tests/cli", "tests/stores", "tests/chaos"]
        {
            fs::create_dir_all(dir.join(folder)).unwrap();
        }
        for suite in ["redis", "cli", "stores", "chaos"] {
            fs::write(dir.join(format!("tests/{suite}/main.rs")), "").unwrap();
        }
        let scripts = [
            "tests/run",
            "tests/support/dependencies.sh",
            "tests/support/pauses.sh",
            "tests/support/selection.sh",
        ];
        for file in scripts.into_iter().chain(["Cargo.toml"]) {
            fs::copy(root().join(file), dir.join(file)).unwrap();
        }
        let path = env::var_os("PATH").unwrap();
        for tool in ["bash", "dirname", "awk", "mktemp", "rm", "sed", "sleep", "wc"] {
            let found =
                env::split_paths(&path).map(|dir| dir.join(tool)).find(|file| file.exists());
            symlink(found.expect(tool), dir.join("bin").join(tool)).unwrap();
        }
        for program in PROGRAMS.into_iter().filter(|program| !missing.contains(program)) {
            machine.stub(program, "");
        }
        machine.stub("cargo", "");
        machine.stub("apt-get", "exit 1");
        machine.stub("id", "echo 1000");
        machine.stub("sudo", "exit 1");
        machine
    }

    /// Writes from a child process. If another test forked while this process had the file open,
    /// executing it would fail with `ETXTBSY`.
    fn stub(&self, name: &str, body: &str) {
        let mut write = Command::new("sh");
        write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#]);
        let file = self.0.path().join("bin").join(name);
        assert!(write.arg(file).arg(body).status().unwrap().success());
    }

    /// Checks the exit status, and returns the output.
    #[track_caller]
    fn run(&self, args: &[&str], variables: &[(&str, &str)], status: i32) -> String {
        let dir = self.0.path();
        let mut bash = Command::new(dir.join("bin/bash"));
        bash.arg("tests/run").args(args).current_dir(dir).env_clear();
        bash.env("PATH", dir.join("bin")).env("NEXTEST_TEST_THREADS", "1");
        bash.envs(["HOME", "TMPDIR", "QUORUMLOCK_SYSTEM_ROOT"].map(|name| (name, dir)));
        let output = bash.envs(variables.iter().copied()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(status), "{text}");
        text
    }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn default_run_says_how_many_tests_it_left_out() {
    let machine = Machine::without(&[]);
    machine.stub("cargo", r#"case "$*" in *--list*) printf 'a: test\nb: test\n2 tests\n';; esac"#);
    let text = machine.run(&[], &[("CI", "true")], 0);
    assert_contains(text.lines().next().unwrap(), &["minutes on two cores"]);
    assert_contains(
        &text,
        &["nothing to install", "--all-features --tests --no-fail-fast\n", "--doc"],
    );
    assert_contains(&text, &["left out: 2 slow tests; `tests/run --all`"]);
    assert!(text.ends_with("PASSED: default tests\n"), "{text}");
}

#[test]
fn closing_lines_list_the_checks_that_tests_skipped() {
    let machine = Machine::without(&[]);
    let note = r#"[ "$2" != run ] || echo "acl::one: needs Redis 7" >>"$QUORUMLOCK_SKIPS""#;
    machine.stub("cargo", note);
    let text = machine.run(&[], &[("CI", "true")], 0);
    assert_contains(&text, &["although their tests passed: 1\n    acl::one: needs Redis 7\n"]);
}

#[test]
fn slow_tier_runs_with_and_without_nextest() {
    let machine = Machine::without(&[]);
    let cases = [
        (&["--all"][..], "--run-ignored all", "-- --include-ignored\n"),
        (&["--slow"], "--run-ignored only", "-- --ignored\n"),
        (
            &["frozen", "--", "--exact"],
            "--run-ignored all",
            "frozen -- --exact --include-ignored\n",
        ),
    ];
    for (args, with_nextest, without) in cases {
        machine.stub("cargo", "");
        assert_contains(&machine.run(args, &[], 0), &[with_nextest]);
        machine.stub("cargo", r#"[ "$1" != nextest ]"#);
        let text = machine.run(args, &[], 0);
        assert_contains(&text, &[without]);
        assert_eq!(text.contains("--doc"), args == ["--all"], "{text}");
    }
}

#[test]
fn apt_installs_all_packages_at_once_and_then_the_rest_one_by_one() {
    let machine = Machine::without(&["etcd", "pgbouncer"]);
    // Installs only PgBouncer, and never executes its arguments.
    let sudo = r#"case "$*" in *"apt-get install"*) echo "sudo $*"; /bin/cp bin/cargo bin/pgbouncer;; esac"#;
    machine.stub("sudo", sudo);
    let text = machine.run(&["--install"], &[], INCOMPLETE);
    let calls: Vec<_> = text.lines().filter_map(|line| line.split("recommends ").nth(1)).collect();
    assert_eq!(calls, ["pgbouncer etcd-server", "etcd-server"]);
}

#[test]
fn missing_dependency_is_never_a_full_pass() {
    for program in PROGRAMS {
        let text = Machine::without(&[program]).run(&[], &[], INCOMPLETE);
        assert_contains(
            &text,
            &["will install no system packages", "requires root", "skipped: ", "-E"],
        );
        assert_contains(text.lines().last().unwrap(), &["INCOMPLETE", "not a full pass"]);
    }
}

#[test]
fn failed_run_reports_the_longest_pause_and_clock_step() {
    let machine = Machine::without(&[]);
    fs::create_dir(machine.0.path().join("proc")).unwrap();
    fs::write(machine.0.path().join("proc/uptime"), "10.0 0\n").unwrap();
    // The machine pauses during the second reading, and the clock steps back before the fourth.
    let date = r"echo >>readings
        case $(($(wc -l <readings))) in
            1) echo 1000.0 ;;
            2) echo 13.2 0 >proc/uptime; echo 1003.2 ;;
            3) echo 1003.2 ;;
            4) echo 1001.2 ;;
            *) echo 1001.2; : >sampled ;;
        esac";
    machine.stub("date", date);
    let cargo = r#"[ "$2" = run ] || exit 0
        until [ -e sampled ] || [ $((tries += 1)) -gt 600 ]; do sleep 0.1; done
        exit 100"#;
    machine.stub("cargo", cargo);
    let text = machine.run(&[], &[], 100);
    assert_contains(&text, &["pause of the machine: 3.0 s; largest clock step: 2.0 s"]);
}

#[test]
fn redis_py_is_installed_without_root() {
    let machine = Machine::without(&[]);
    machine.stub("python3", "exit 1");
    let text = machine.run(&["--install"], &[], INCOMPLETE);
    assert_contains(&text, &["installing redis-py in target/test-python"]);
}

#[test]
fn help_and_missing_cargo_install_nothing() {
    let machine = Machine::without(&["etcd"]);
    let text = machine.run(&["-E", "x", "--help"], &[], 0);
    assert!(text.contains("tests/run --install") && !text.contains("will install"), "{text}");
    fs::remove_file(machine.0.path().join("bin/cargo")).unwrap();
    let text = machine.run(&[], &[], 1);
    assert!(text.contains("install Rust") && !text.contains("will install"), "{text}");
}

#[test]
fn missing_dependency_is_an_error_in_ci() {
    for variable in ["CI", "QUORUMLOCK_NO_SKIP"] {
        let text = Machine::without(&["etcd"]).run(&[], &[(variable, "1")], 1);
        assert!(text.contains("install: etcd\n") && !text.contains("cargo "), "{text}");
    }
}

#[test]
fn failure_takes_precedence_over_skipping() {
    let machine = Machine::without(&["etcd"]);
    machine.stub("cargo", r#"[ "$2" != run ] || exit 100"#);
    assert_contains(&machine.run(&[], &[], 100), &["etcd is missing", "FAILED"]);
}

#[test]
fn only_missing_packages_are_announced_and_installed() {
    let machine = Machine::without(&["etcd"]);
    machine.run(&["--install"], &[], INCOMPLETE);
    // Never executes its arguments.
    let sudo = r#"case "$*" in *"apt-get install"*) echo "sudo $*"; : >installed;; esac"#;
    machine.stub("sudo", sudo);
    let text = machine.run(&["--install"], &[], INCOMPLETE);
    assert!(text.starts_with("tests/run: will install with apt-get: etcd\n"), "{text}");
    assert_contains(&text, &["recommends etcd-server\n", "apt-get failed to install it"]);
    assert_eq!(text.matches("apt-get install").count(), 1, "{text}");

    fs::remove_file(machine.0.path().join("installed")).unwrap();
    symlink("../installed", machine.0.path().join("bin/etcd")).unwrap();
    machine.stub("sudo", &sudo.replace(": >installed", "/bin/cp bin/cargo installed"));
    assert!(!machine.run(&["--install"], &[], 0).contains("cargo"));
}

#[test]
fn filters_of_the_caller_are_restricted_to_runnable_tests() {
    let machine = Machine::without(&["openssl"]);
    for args in [&["-E", "test(a)"][..], &["-Etest(a)"], &["--filterset=test(a)"]] {
        let text = machine.run(args, &[], INCOMPLETE);
        assert_contains(&text, &["all -E (test(a)) & (all() - test(~certificate::tests))\n"]);
        assert!(!text.contains("--doc"), "{text}");
    }
}

#[test]
fn etcd_feature_is_left_out_without_protoc() {
    let text = Machine::without(&["protoc"]).run(&[], &[], INCOMPLETE);
    assert_contains(&text, &["--features=default,sim,", ",cli"]);
    assert!(!text.contains("--all-features") && !text.contains(",etcd"), "{text}");
}

#[test]
fn plain_cargo_skips_tests_in_each_suite() {
    let machine = Machine::without(&["redis-server", "mariadbd"]);
    machine.stub("cargo", r#"[ "$1" != nextest ]"#);
    let text = machine.run(&[], &[], INCOMPLETE);
    assert_contains(&text, &["--lib --bins", "--test stores -- --skip mysql\n"]);
    for suite in ["redis", "cli", "chaos"] {
        assert!(!text.contains(&format!("--test {suite}")), "{text}");
    }
}

/// Detects a renamed test or suite, which would otherwise fail only on a machine without its server.
#[test]
fn skipped_tests_exist() {
    let text = Machine::without(&PROGRAMS).run(&["--install"], &[], INCOMPLETE);
    let entries = text.lines().filter_map(|line| line.split_once("skipped: "));
    for entry in entries.flat_map(|(_, entries)| entries.split(' ')) {
        let (suite, name) = entry.split_once('/').unwrap_or((entry, ""));
        if !suite.is_empty() {
            let name = name.trim_end_matches(':');
            let files = files_under(&format!("tests/{suite}"));
            assert!(files.iter().any(|file| read(file).contains(name)), "no test matches {entry}");
        }
    }
}
