//! Messages that tell an operator what has happened, and what to do next.

use std::os::unix::fs::PermissionsExt;

use crate::*;

fn stderr(output: &Output) -> &str {
    text(&output.stderr)
}

#[test]
fn doctor_says_that_jobs_can_repeat_until_the_server_is_persistent() {
    let fleet = used_fleet(1);
    let (report, status) = json(&fleet, &["doctor", "--json"]);
    assert_eq!(status, 0, "{report}");
    assert!(report["nodes"][0]["warnings"].to_string().contains("repeat jobs"), "{report}");

    fleet[0].ok(&["CONFIG", "SET", "appendonly", "yes"]);
    let output = run(&fleet, &["doctor"]);
    assert!(!text(&output.stdout).contains("repeat jobs"), "{output:?}");
}

#[test]
fn doctor_warns_of_two_nodes_once() {
    let output = run(&used_fleet(2), &["doctor"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(text(&output.stdout).matches("cannot tolerate a failure").count(), 1, "{output:?}");
}

#[test]
fn capital_m_is_refused_where_it_could_mean_months() {
    let fleet = used_fleet(1);
    for (period, is_refused) in [
        ("1M", true),
        ("1 M 2s", true),
        ("1H30M", false),
        ("1m", false),
        ("1Min", false),
        ("720h", false),
    ] {
        let every = format!("@every {period}");
        for args in [
            &["run", "--once-per", period, period, "true"][..],
            &["cron", "--next", "1", "--catch-up", period, "@daily"],
            &["cron", "--next", "1", &every],
        ] {
            let output = run(&fleet, args);
            assert_eq!(output.status.code(), Some(if is_refused { 64 } else { 0 }), "{output:?}");
            assert_eq!(stderr(&output).contains("M is ambiguous"), is_refused, "{output:?}");
        }
    }
}

#[test]
fn script_with_windows_line_ends_is_explained() {
    let fleet = used_fleet(1);
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("my script");
    for shebang in ["#!/bin/sh", "#!/usr/bin/env sh"] {
        fs::write(&script, format!("{shebang}\r\ntrue\r\n")).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        for action in [&["run", "a"][..], &["lead", "a"], &["cron", "a", "@daily"]] {
            let output = quorumlock(&fleet, action).arg(&script).output().unwrap();
            assert_eq!(output.status.code(), Some(127), "{output:?}");
            assert!(stderr(&output).contains("CRLF"), "{output:?}");
            assert!(!stderr(&output).contains("without a shell"), "{output:?}");
        }
    }
}

#[test]
fn close_option_of_flock_is_ignored_and_others_get_no_misleading_tip() {
    let fleet = used_fleet(1);
    let output = run(&fleet, &["run", "-o", "job", "printenv", "QUORUMLOCK_NAME"]);
    assert_eq!(text(&output.stdout), "job\n", "{output:?}");

    let output = run(&fleet, &["run", "-u", "job", "true"]);
    assert_eq!(output.status.code(), Some(64));
    assert!(!stderr(&output).contains("-- -u"), "{output:?}");
}

#[test]
fn socket_path_with_the_wrong_scheme_is_explained() {
    let output = test_support::cli!("").args(["status", "--nodes", "redis:///redis.sock"]).output();
    assert!(stderr(&output.unwrap()).contains("redis+unix:///"));
}

#[test]
fn mistaken_settings_get_advice_that_is_safe_to_follow() {
    let fleet = Fleet::start(1);
    let port = fleet[0].port();
    let lists =
        |scheme: &str| format!("{scheme}://127.0.0.1:{port}/0,{scheme}://localhost:{port}/0");
    for (option, value, advice) in [
        ("--nodes", lists("redis-cluster"), "choose one deployment"),
        (
            "--nodes",
            format!("{0}/0,{0}/1", fleet[0].url()),
            "one entry, in the same way in every program",
        ),
        ("--nodes", lists("redis"), "one entry, in the same way in every program"),
        ("--key-prefix", String::new(), "the prefix of the other programs"),
        #[cfg(feature = "postgres")]
        ("--nodes", lists("postgres"), "choose one primary"),
    ] {
        let output = run(&fleet, &["run", "-n", option, &value, "job", "true"]);
        assert!(stderr(&output).contains(advice), "{output:?}");
    }
}

#[test]
fn same_servers_at_other_addresses_work_with_their_old_names() {
    let fleet = used_fleet(3);
    let _held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    let published = |index: usize| format!("redis://localhost:{}", fleet[index].port());
    let refused =
        run(&fleet, &["run", "-n", "--nodes", &[0, 1, 2].map(published).join(","), "job", "true"]);
    let advice = "set named_nodes, and give each server exactly its own name from that list";
    assert!(stderr(&refused).contains(advice), "{refused:?}");

    let config = tempfile::NamedTempFile::new().unwrap();
    let names =
        [0, 1, 2].map(|index| format!("'{}' = '{}'\n", fleet[index].addr(), published(index)));
    fs::write(&config, format!("[named_nodes]\n{}", names.concat())).unwrap();
    let mut command = quorumlock(&fleet, &["run", "-n", "job", "true"]);
    let output =
        command.env("QUORUMLOCK_NODES", "").env("QUORUMLOCK_CONFIG", config.path()).output();
    assert_eq!(output.unwrap().status.code(), Some(75));
}

#[test]
fn raw_key_without_a_ttl_may_be_data() {
    let fleet = used_fleet(1);
    fleet[0].set_raw("user:1", "Alice", None);
    let error = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let builder = support::client::builder().urls(&fleet[0].url()).raw_lock_keys();
        builder.connect().await.unwrap().try_acquire("user:1").await.unwrap_err()
    });
    assert!(error.to_string().contains("it can be your data"), "{error}");
}

#[test]
fn verbose_run_says_for_whom_it_waits() {
    let fleet = used_fleet(1);
    let held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    let holder = format!(":{})", held.quorumlock.id());
    for options in [&[][..], &["--once-per", "1h"]] {
        let log = tempfile::NamedTempFile::new().unwrap();
        let args = [&["-v", "run", "-w", "60"], options, &["job", "true"]].concat();
        let mut waiter = quorumlock(&fleet, &args).stderr(log.reopen().unwrap()).spawn().unwrap();
        let has_reported = support::holds_within(LIMIT, || {
            let log = fs::read_to_string(&log).unwrap();
            log.lines()
                .any(|line| line.contains("waiting for job (held by") && line.ends_with(&holder))
        });
        waiter.kill().unwrap();
        waiter.wait().unwrap();
        assert!(has_reported, "{options:?}");
    }
}

#[test]
fn password_without_its_user_name_is_not_advised_again() {
    let fleet = used_fleet(1);
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("password"), "secret").unwrap();
    let config = folder.path().join("config.toml");
    fs::write(&config, "password_file = 'password'\nconnect_timeout = '2s'").unwrap();
    fleet[0].ok(&["ACL", "SETUSER", "default", "off"]);

    let output = run(&fleet, &["status", "--config", config.to_str().unwrap()]);
    assert!(stderr(&output).contains("set username"), "{output:?}");
    assert!(!stderr(&output).contains("set password_file"), "{output:?}");
    for format in [&[][..], &["--json"]] {
        let arguments = [&["doctor", "--config", config.to_str().unwrap()], format].concat();
        let output = run(&fleet, &arguments);
        let report = text(&output.stdout);
        assert!(report.contains("set username") && !report.contains("a user name"), "{report}");
        assert!(!report.contains("check the server"), "{report}");
    }
}

#[test]
fn job_without_a_schedule_is_pointed_to_its_reset() {
    let fleet = used_fleet(1);
    assert!(run(&fleet, &["run", "--once-per", "1h", "report", "true"]).status.success());
    let output = run(&fleet, &["jobs", "run", "report"]);
    assert!(stderr(&output).contains("jobs reset NAME"), "{output:?}");
    let output = run(&fleet, &["jobs", "pause", "report"]);
    assert!(!stderr(&output).contains("jobs reset"), "{output:?}");
    assert!(run(&fleet, &["jobs", "reset", "report"]).status.success());
}
