//! Errors on stdout, and log levels.

use std::{
    fs::File,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use crate::*;

#[test]
fn failed_write_is_an_error_but_a_closed_pipe_is_not() {
    let fleet = used_fleet(1);
    for args in [
        &["who", "--json"][..],
        &["status"],
        &["--help"],
        &["completions", "bash"],
        &["cron", "--next=1", "@daily"],
    ] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let output = quorumlock(&fleet, args).stdout(full).output().unwrap();
        assert_eq!(output.status.code(), Some(74), "{args:?}: {output:?}");
        assert!(text(&output.stderr).contains("cannot write to stdout"), "{args:?}: {output:?}");

        let (closed, _) = UnixStream::pair().unwrap();
        closed.shutdown(std::net::Shutdown::Write).unwrap();
        let output = quorumlock(&fleet, args).stdout(OwnedFd::from(closed)).output().unwrap();
        let usual = run(&fleet, args).status;
        assert!(output.status == usual && output.stderr.is_empty(), "{args:?}: {output:?}");
    }
}

#[test]
fn each_verbose_flag_adds_a_log_level() {
    let fleet = used_fleet(1);
    let _held = Held::start(&fleet, &[], "echo $$ > pids; exec sleep 60", 1);

    for (flag, expected) in
        [("-v", &["INFO"][..]), ("-vv", &["INFO", "DEBUG"]), ("-vvv", &["INFO", "DEBUG", "TRACE"])]
    {
        let output = run(&fleet, &["run", flag, "--no-wait", "job", "--", "true"]);
        let log = text(&output.stderr);
        let levels: Vec<_> =
            ["INFO", "DEBUG", "TRACE"].into_iter().filter(|level| log.contains(level)).collect();
        assert_eq!(levels, expected, "{log}");
    }
}
