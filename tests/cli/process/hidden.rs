//! Commands that `/proc` hides, as `hidepid` does with any process that is not dumpable.

use std::os::unix::fs::PermissionsExt;

use crate::{support::summary::is_available, *};

/// Runs its arguments as an ordinary user, with a `/proc` of their own.
const UNDER_HIDEPID: [&str; 6] = [
    "unshare",
    "--mount",
    "sh",
    "-c",
    r#"mount -t proc -o hidepid=2 proc /proc && exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@""#,
    "sh",
];

/// Like a file capability, an executable that its user cannot read makes a process not dumpable.
fn copy_unreadable(program: &str, to: &Path) {
    let copy = format!(r#"install -m 711 "$(command -v {program})" "$0""#);
    assert!(Command::new("sh").args(["-c", &copy]).arg(to).status().unwrap().success());
}

/// Runs `script` under the lock. `./sh` is a hidden shell. Returns `None` without the privileges.
fn start(fleet: &Fleet, options: &[&str], script: &str) -> Option<Held> {
    let probe = Command::new(UNDER_HIDEPID[0]).args(&UNDER_HIDEPID[1..]).arg("true").output();
    if !is_available("the right to mount /proc", probe.is_ok_and(|probe| probe.status.success())) {
        return None;
    }

    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o777)).unwrap();
    copy_unreadable("sh", &folder.path().join("sh"));
    // The user may lack access to the build directory.
    let copied = Command::new("install").args(["-m", "755", BINARY]).arg(folder.path()).status();
    assert!(copied.unwrap().success());
    fs::write(folder.path().join("config"), "").unwrap();

    let mut command = Command::new(UNDER_HIDEPID[0]);
    command.args(&UNDER_HIDEPID[1..]).args(["./quorumlock", "--config=config", "run", "--ttl=4s"]);
    command.args(options).args(["job", "sh", "-c", script]).current_dir(folder.path());
    let quorumlock = command.env("QUORUMLOCK_NODES", fleet.urls().join(",")).spawn().unwrap();

    let mut held = Held { quorumlock, folder, pids: Vec::new() };
    eventually("the script to run", LIMIT, || {
        held.pids = read_pids(held.folder.path());
        !held.pids.is_empty()
    });
    Some(held)
}

/// Checks that it is hidden, and ignores SIGTERM after noting it.
const HIDDEN: &str = r#"./sh -c '
    trap "echo >signalled" TERM
    ls /proc/$$ 2>/dev/null || echo $$ >pids
    for _ in $(seq 600); do sleep 0.1; done'"#;

#[track_caller]
fn assert_terminated(mut held: Held, status: i32) {
    eventually("the end of the command", LIMIT, || !held.runs());
    assert!(held.folder.path().join("signalled").exists());
    assert_eq!(held.status(), status);
}

#[test]
fn hidden_command_is_terminated_at_a_loss() {
    for script in [format!("exec {HIDDEN}"), format!("{HIDDEN}; true")] {
        let fleet = used_fleet(1);
        let Some(held) = start(&fleet, &[], &script) else { return };
        fleet[0].del("quorumlock:lock:job");
        assert_terminated(held, 70);
    }
}

#[test]
fn hidden_command_receives_signals_and_is_terminated_at_max_hold() {
    let fleet = used_fleet(1);
    let exits = format!("exec {}", HIDDEN.replace(">signalled", ">signalled; exit 7"));
    let Some(held) = start(&fleet, &[], &exits) else { return };
    signal(held.quorumlock.id(), Signal::TERM);
    assert_terminated(held, 7);

    assert_terminated(start(&fleet, &["--max-hold=3s"], &format!("exec {HIDDEN}")).unwrap(), 70);
}

#[test]
fn hidden_background_process_is_terminated() {
    let fleet = used_fleet(1);
    let script = format!("{HIDDEN} & until test -s pids; do sleep 0.01; done");
    let Some(held) = start(&fleet, &[], &script) else { return };
    assert_terminated(held, 70);
}
