//! The message for a terminated command names the lock and the cause.

use std::process::Stdio;

use crate::{support::Server, *};

/// Runs a command that waits, causes a `fault` once it runs, and returns stderr.
fn stderr_after(options: &[&str], fault: impl FnOnce(&Server)) -> (String, String) {
    let fleet = used_fleet(1);
    let folder = tempfile::tempdir().unwrap();
    let script = ["job", "sh", "-c", "echo $$ >pids; exec sleep 60"];
    let mut command = quorumlock(&fleet, &[&["run"], options, &script].concat());
    let child = command.current_dir(folder.path()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the command to run", LIMIT, || !read_pids(folder.path()).is_empty());

    fault(&fleet[0]);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(70), "{output:?}");
    (text(&output.stderr).to_owned(), fleet[0].addr())
}

#[test]
#[ignore = "slow"]
fn freed_lock_is_named_as_the_cause() {
    for options in [&[][..], &["--once-per", "1h"]] {
        let (stderr, _) = stderr_after(options, |server| {
            server.command(&["DEL", "quorumlock:lock:job"]);
        });
        assert!(stderr.contains(r#""job" was lost: the servers no longer have it"#), "{stderr}");
    }
}

#[test]
#[ignore = "slow"]
fn unresponsive_server_is_named_as_the_cause() {
    let (stderr, address) = stderr_after(&[], Server::freeze);
    assert!(stderr.contains(&format!(r#""job" could not be renewed [{address}: "#)), "{stderr}");
}
