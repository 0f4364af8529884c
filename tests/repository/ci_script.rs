//! Runs `.ci/run` on stand-ins for its stages.

use std::{fs, process::Command};

use crate::{read, root};

const STAGES: &str = "
release=(gate broken lacking last)
rotation=(weekly)
run_stage() {
    case $1 in
        broken) false; true ;;
        lacking) exit 77 ;;
        last) [[ -z ${MUTANT:-} ]] ;;
    esac
}
";

/// Returns the exit status, and the name and result in each line of the summary.
fn run(args: &[&str]) -> (i32, String) {
    let directory = tempfile::tempdir().unwrap();
    let scripts = directory.path().join(".ci");
    fs::create_dir(&scripts).unwrap();
    fs::write(scripts.join("run"), read(".ci/run")).unwrap();
    fs::write(scripts.join("stages.sh"), STAGES).unwrap();

    let mut command = Command::new("bash");
    let output = command.arg(scripts.join("run")).args(args).env("MUTANT", "one").output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let summary = stdout.rsplit("\n\n").next().unwrap();
    let words: Vec<_> = summary.lines().flat_map(|line| line.split_whitespace().take(2)).collect();
    (output.status.code().unwrap(), words.join(" "))
}

#[test]
fn release_continues_after_a_failure_and_reports_each_stage() {
    let summary = "gate passed broken FAILED lacking SKIPPED last passed";
    assert_eq!(run(&["release"]), (1, summary.into()));
}

#[test]
fn only_the_selected_stages_run() {
    assert_eq!(run(&[]), (0, "gate passed".into()));
    assert_eq!(run(&["rotation"]), (0, "weekly passed".into()));
    assert_eq!(run(&["last"]), (0, "last passed".into()));
}

#[test]
fn skipped_stage_is_not_a_pass() {
    assert_eq!(run(&["lacking", "last"]), (77, "lacking SKIPPED last passed".into()));
}

#[test]
fn unknown_stage_is_refused_before_any_runs() {
    for args in
        [&["gate", "typo"][..], &["gate broken"], &["gate", ""], &["--changed", "no-such-commit"]]
    {
        assert_eq!(run(args), (64, String::new()), "{args:?}");
    }
}

#[test]
fn filter_that_matches_no_test_fails() {
    for (command, passes) in [
        ("echo 'test result: ok. 0 passed'; echo 'test result: ok. 2 passed'", true),
        ("echo 'test result: ok. 0 passed; 0 failed; 9 filtered out'", false),
        ("echo 'test result: ok. 2 passed'; false", false),
    ] {
        let script = r#"set -euo pipefail; source .ci/tools.sh; must_run_tests bash -c "$0""#;
        let output =
            Command::new("bash").args(["-c", script, command]).current_dir(root()).output();
        assert_eq!(output.unwrap().status.success(), passes, "{command}");
    }
}

#[test]
fn adapter_is_searched_only_if_it_can_be_affected() {
    const SCRIPT: &str = r#"
        set -euo pipefail
        git init --quiet
        mkdir -p src/backend/{generic,store/sqlite} stores/{consul,kubernetes}
        echo 'version = "1"' | tee Cargo.toml stores/Cargo.lock src/backend/generic/a.rs >/dev/null
        git add . && git -c user.name=test -c user.email=test@localhost commit --quiet --message base
        eval "$1"

        source "$0"
        for adapter in "${adapters[@]}"; do
            if adapter_has_changed "$adapter" "${base:-HEAD}"; then echo "$adapter"; fi
        done"#;
    const ALL: &str = "consul\nkubernetes\nzookeeper\n";

    for (change, searched) in [
        ("echo a >src/backend/store/sqlite/a.rs; echo a >stores/consul/README.md", ""),
        (r#"echo 'version = "2"' | tee Cargo.toml >stores/Cargo.lock"#, ""),
        ("echo a >stores/consul/a.rs", "consul\n"),
        ("echo 'checksum = 1' >>stores/Cargo.lock", ALL),
        ("echo a >>src/backend/generic/a.rs", ALL),
        ("base=unknown", ALL),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-c", SCRIPT]).arg(root().join(".ci/adapters.sh")).arg(change);
        // A user's settings could sign the commit, and a hook's variables name another repository.
        bash.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
        let output = bash.current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8(output.stdout).unwrap(), searched, "{change}");
    }
}
