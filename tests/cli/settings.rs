//! The config file and the environment.

use crate::{support::Server, *};

/// Returns stdout and stderr. The file `secret` next to the config file contains a password.
#[track_caller]
fn configured(config: &str, nodes: &str, args: &[&str], status: i32) -> String {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("config"), config).unwrap();
    fs::write(folder.path().join("secret"), "hunter2,/@\r\n").unwrap();
    let mut command = test_support::cli!(nodes);
    command.env("QUORUMLOCK_CONFIG", folder.path().join("config"));
    let output = command.args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    [text(&output.stdout), text(&output.stderr)].concat()
}

#[test]
fn config_file_sets_names_password_and_identity() {
    let fleet = Fleet::with_args(3, &["--requirepass", "hunter2,/@"]);
    let [a, b, c] = [0, 1, 2].map(|index| fleet[index].addr());
    let config = format!(
        "new_fleet = true\npassword_file = 'secret'\nidentity = 'pod-7'\n[named_nodes]\na = '{a}'\nb = 'REDIS://{b}'\nc = '{c}'"
    );
    let args = ["--verbose", "run", "job", "--", env!("CARGO_BIN_EXE_quorumlock"), "who"];
    let output = configured(&config, "", &args, 0);
    assert!(output.contains("pod-7") && output.contains("node changed state"), "{output}");
    assert!(!output.contains("hunter2"), "{output}");
    assert!(fleet[0].get("quorumlock:marker").unwrap().contains("members: a,b,c"));
}

#[test]
fn config_file_combines_with_the_environment() {
    let (server, other) = (Server::start(), Server::start());
    let status = |config: &str, code: i32| {
        configured(config, &format!("{},\n", server.addr()), &["status"], code)
    };
    assert!(!status("max_ttl = 2", 0).contains("overrides"));
    assert!(
        status(&format!("nodes = ['{}']", other.url()), 0).contains("QUORUMLOCK_NODES overrides")
    );
    assert!(status("existing_fleet = true", 0).contains("voting"));
    assert!(status("node_timeout = '1h'", 64).contains("node_timeout"));
}

#[test]
fn raw_keys_need_a_filter_and_foreign_keys_are_not_freed() {
    let server = Server::start();
    server.set_raw("app:1", "user@example", None);
    let raw =
        |args: &[&str], code: i32| configured("raw_lock_keys = true", &server.url(), args, code);
    assert!(raw(&["who"], 64).contains("--prefix"));
    assert!(raw(&["who", "--prefix", "app"], 0).contains("app:1  (unknown)  exclusive  forever"));
    assert!(raw(&["free", "-y", "app:1"], 64).contains("not written by quorumlock"));
    assert!(server.exists("app:1"));
}

#[test]
fn connection_errors_name_the_setting() {
    let fleet = Fleet::with_args(1, &["--requirepass", "hunter2"]);
    for args in [&["run", "job", "true"][..], &["who"], &["status"], &["fleet", "reset"]] {
        for (config, status, setting) in [("", 69, "password_file"), ("[tls]", 64, "[tls]")] {
            let output = configured(config, &fleet[0].addr(), args, status);
            assert!(output.contains(setting), "{args:?}: {output}");
        }
    }
}

#[test]
fn key_prefix_comes_from_the_option_the_variable_or_the_file() {
    let fleet = Fleet::start(1);
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("config");
    let run = |file: &str, variable: &str, option: &[&str]| {
        fs::write(&config, format!("new_fleet = true\n{file}")).unwrap();
        let mut command = quorumlock(&fleet, &[option, &["run", "job", "true"]].concat());
        command.env("QUORUMLOCK_CONFIG", &config).env("QUORUMLOCK_KEY_PREFIX", variable);
        command.output().unwrap()
    };

    for (file, variable, option, cause) in [
        ("", "", &[][..], "QUORUMLOCK_KEY_PREFIX is empty"),
        ("", "a:\r", &[], "Check --key-prefix, QUORUMLOCK_KEY_PREFIX and"),
        ("", "a:", &["--key-prefix", ""], "--key-prefix is empty"),
        ("key_prefix = 'b:'", "a:", &[], r#"is "a:", but key_prefix in the config file is "b:""#),
        ("existing_fleet = true", "a:", &[], "either new_fleet or existing_fleet"),
    ] {
        let output = run(file, variable, option);
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(text(&output.stderr).contains(cause), "{output:?}");
    }

    for (file, variable, option, used) in [
        ("", "a:", &[][..], "a:"),
        ("key_prefix = 'b:'", "b:", &[], "b:"),
        ("key_prefix = 'b:'", "a:", &["--key-prefix", "c:"], "c:"),
    ] {
        assert!(!fleet[0].exists(&format!("{used}marker")));
        assert!(run(file, variable, option).status.success());
        assert!(fleet[0].exists(&format!("{used}marker")));
    }
    assert!(!fleet[0].exists("quorumlock:marker"));
}

#[test]
fn key_prefix_with_invisible_characters_is_refused() {
    let server = Server::start();
    for (file, option) in [
        ("key_prefix = 'quorumlock: '", &[][..]),
        ("key_prefix = \"a\\tb:\"", &[]),
        ("", &["--key-prefix", "\u{a0}quorumlock:"]),
    ] {
        for command in [&["run", "job", "true"][..], &["who"], &["fleet", "admit"]] {
            let output = configured(file, &server.url(), &[option, command].concat(), 64);
            assert!(output.contains("remove the surrounding whitespace"), "{output}");
        }
    }
    assert_eq!(server.keys(), [""; 0]);
}

#[test]
fn max_ttl_needs_a_unit_from_1000_and_is_at_most_a_day() {
    let server = Server::start();
    for (file, option, cause) in [
        ("max_ttl = 30000", &[][..], "needs a unit"),
        ("max_ttl = '1000'", &[], "needs a unit"),
        ("", &["--max-ttl", "30000"], "needs a unit"),
        ("max_ttl = '25h'", &[], "max_ttl must be at most a day"),
    ] {
        let output = configured(file, &server.url(), &[option, &["run", "a", "true"]].concat(), 64);
        assert!(output.contains(cause), "{output}");
    }
    assert_eq!(server.keys(), [""; 0]);

    for file in ["max_ttl = 999", "max_ttl = '30000ms'", "max_ttl = '1d'\nconnect_timeout = 1000"] {
        configured(file, &server.url(), &["status"], 0);
    }
}

#[test]
fn new_fleet_skips_the_quarantine_after_a_flush() {
    let server = Server::start();
    start_fleet(&server.url());
    server.ok(&["FLUSHALL"]);
    configured("new_fleet = true", &server.url(), &["run", "-w", "5s", "job", "true"], 0);
}

#[test]
fn existing_fleet_overrides_new_fleet_in_the_config_file() {
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, "new_fleet = true").unwrap();
    for (flags, variable, status) in [
        (&["--existing-fleet"][..], "0", 69),
        (&[], "1", 69),
        (&[], "TRUE", 69),
        (&[], "false", 0),
        (&[], "", 0),
        (&[], "maybe", 64),
    ] {
        let fleet = Fleet::start(1);
        let wait = if status == 0 { "5s" } else { "0" };
        let mut command =
            quorumlock(&fleet, &[&["run", "-w", wait], flags, &["job", "true"]].concat());
        command.env("QUORUMLOCK_CONFIG", config.path()).env("QUORUMLOCK_EXISTING_FLEET", variable);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{flags:?} {variable}: {output:?}");
    }
}

#[test]
fn max_ttl_comes_from_the_option_the_variable_or_the_file() {
    let fleet = used_fleet(1);
    let config = tempfile::NamedTempFile::new().unwrap();
    for (file, variable, option, refusal) in [
        ("", "", &[][..], Some("use --max-ttl, QUORUMLOCK_MAX_TTL or the config file")),
        ("max_ttl = 30", "", &[], None),
        ("", "30s\r", &[], None),
        ("", "", &["--max-ttl", "30"], None),
        ("max_ttl = 30", "20s", &[], Some("exceeds max_ttl 20s")),
        ("max_ttl = 30", "30s", &["--max-ttl", "15s"], Some("exceeds max_ttl 15s")),
        ("max_ttl = 30", "0", &[], Some("QUORUMLOCK_MAX_TTL: must be greater than zero")),
        ("max_ttl = 30", "", &["--max-ttl", "soon"], Some("expected a duration")),
    ] {
        fs::write(&config, file).unwrap();
        let args = [&["run", "--ttl", "30s"], option, &["job", "true"]].concat();
        let mut command = quorumlock(&fleet, &args);
        command.env("QUORUMLOCK_CONFIG", config.path()).env("QUORUMLOCK_MAX_TTL", variable);
        let output = command.output().unwrap();
        assert_eq!(
            output.status.code(),
            Some(if refusal.is_some() { 64 } else { 0 }),
            "{output:?}"
        );
        assert!(text(&output.stderr).contains(refusal.unwrap_or_default()), "{output:?}");
    }
}

#[test]
fn setting_below_named_nodes_is_refused() {
    let fleet = used_fleet(3);
    let [a, b, c] = [0, 1, 2].map(|index| fleet[index].addr());
    let config = format!("[named_nodes]\na = '{a}'\nb = '{b}'\nc = '{c}'\nkey_prefix = '{a}'");
    let output = configured(&config, "", &["run", "-n", "job", "true"], 64);
    assert!(output.contains("line 5, key `key_prefix`: this is a top-level setting"), "{output}");
}

#[test]
fn max_ttl_caps_the_default_ttl_but_not_an_explicit_one() {
    let server = Server::start();
    start_fleet(&server.url());
    for command in ["run", "lead"] {
        configured("max_ttl = '9s'", &server.url(), &[command, "job", "true"], 0);
        configured("max_ttl = '9s'", &server.url(), &[command, "--ttl", "10s", "job", "true"], 64);
    }
}

#[test]
fn advice_names_the_settings_of_the_config_file() {
    let server = Server::with_args(&["--requirepass", "hunter2"]);
    let address = server.addr();
    for (config, url, status, advice) in [
        ("", format!("redis://{address}"), 69, "or set password_file in the config file"),
        ("", format!("redis://hunter2@{address}"), 69, "or set password_file in the config file"),
        ("", format!("redis://:wrong@{address}"), 69, "set username in the config file or the URL"),
        ("", format!("rediss://{address}#insecure"), 64, "danger_skip_verification = true in"),
        (
            "[tls]\ndanger_skip_verification = true",
            format!("redis://{address}"),
            64,
            "[tls] requires",
        ),
        ("connect_timeout = '100ms'", "redis://127.0.0.1:1".to_owned(), 69, "or -w for `run`"),
    ] {
        let output = configured(config, &url, &["run", "job", "true"], status);
        assert!(output.contains(advice) && !output.contains("()"), "{url}: {output}");
    }
}
