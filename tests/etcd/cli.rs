//! The `quorumlock` command with `etcd://` URLs.

use quorumlock::etcd::etcd_client::Permission;
use tokio::time::timeout;

use super::*;

#[track_caller]
fn output(urls: &str, args: &[&str]) -> String {
    let output = test_support::cli!(urls).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn doctor_and_status_reject_two_clusters() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    // The first member then votes before the conflict is known.
    let slow = Proxy::start(b.port(0));
    slow.delay(MS(20));
    for subcommand in ["doctor", "status"] {
        // A member that is slow to reply is not compared.
        support::eventually("a refusal", LIMIT, || {
            let output = test_support::cli!(format!("{},etcd://{}", url_list(&a), slow.addr()))
                .arg(subcommand)
                .output()
                .unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            let is_refused = !output.status.success() && report.contains("different etcd clusters");
            assert!(
                !is_refused || subcommand == "doctor" || !report.contains("voting"),
                "{report}"
            );
            is_refused
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_subcommand_works_on_etcd() {
    let etcds = Etcds::start(1);
    let (locker, urls) = (connect(&etcds).await, url_list(&etcds));
    for subcommand in ["run", "lead"] {
        assert_eq!(
            output(&urls, &[subcommand, "job", "--", "printenv", "QUORUMLOCK_NAME"]),
            "job\n"
        );
    }
    let report = output(&urls, &["doctor"]);
    assert!(report.contains("voting") && !report.contains("APPENDONLY"), "{report}");
    output(&urls, &["run", "--once-per", "1h", "report", "true"]);
    assert!(output(&urls, &["jobs", "list"]).contains("report"));
    output(&urls, &["jobs", "reset", "report"]);
    assert_eq!(output(&urls, &["jobs"]), "");

    let guard = locker.acquire("backup").await.unwrap();
    assert!(output(&urls, &["who"]).contains("backup"));
    output(&urls, &["free", "--yes", "backup"]);
    assert!(guard.release().await.unwrap_err().is_lost());

    let readers =
        [locker.acquire_shared("db").await.unwrap(), locker.acquire_shared("db").await.unwrap()];
    assert_ne!(
        output(&urls, &["run", "-s", "-n", "db", "printenv", "QUORUMLOCK_SHARED_TOKEN"]),
        ""
    );
    assert_eq!(output(&urls, &["who", "db"]).matches("shared").count(), 2);
    assert_eq!(output(&urls, &["free", "--yes", "db"]).matches("released").count(), 2);
    for reader in readers {
        assert!(reader.release().await.unwrap_err().is_lost());
    }
    let nested = r#""$0" run db true; echo $?"#;
    let args = ["run", "-s", "db", "sh", "-c", nested, env!("CARGO_BIN_EXE_quorumlock")];
    assert_eq!(output(&urls, &args), "75\n");

    // One reachable member is enough.
    let stalled = Proxy::start(etcds.port(0));
    stalled.hold();
    assert!(output(&format!("etcd://{},{urls}", stalled.addr()), &["status"]).contains("voting"));
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_without_an_identity_is_described() {
    let etcds = Etcds::start(1);
    let (mut client, urls) = (observer(&etcds).await, url_list(&etcds));
    // The request behind `etcdctl lock`.
    client.lock("quorumlock/lock/backup", None).await.unwrap();
    let refused = test_support::cli!(urls).args(["run", "-n", "backup", "true"]).output().unwrap();
    let freed = output(&urls, &["free", "--yes", "backup"]);
    for message in [String::from_utf8(refused.stderr).unwrap(), freed] {
        assert!(message.contains("(held by an unidentified client)"), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn run_fails_for_a_read_only_user() {
    let etcds = Etcds::with_args(1, &["--unsafe-no-fsync", "--bcrypt-cost", "4"]);
    let mut root = observer(&etcds).await;
    root.role_add("reader").await.unwrap();
    let reads = Permission::read("quorumlock/").with_prefix();
    root.role_grant_permission("reader", reads).await.unwrap();
    for user in ["root", "reader"] {
        root.user_add(user, "secret", None).await.unwrap();
        root.user_grant_role(user, user).await.unwrap();
    }
    root.auth_enable().await.unwrap();

    let url = url_list(&etcds).replace("://", "://reader:secret@");
    for options in [&[][..], &["--once-per", "1d"], &["-s"]] {
        let run = tokio::process::Command::from(test_support::cli!(url))
            .args([&["run"], options, &["job", "true"]].concat())
            .kill_on_drop(true)
            .output();
        let output = timeout(LIMIT, run).await.expect("the command hangs").unwrap();
        assert_eq!(output.status.code(), Some(69), "{options:?}: {output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("permission denied"),
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn standby_starts_only_after_a_revoked_command_has_ended() {
    // The kernel's lock is free exactly when no other copy of the command runs.
    let script =
        "trap '' TERM; exec 9>running; flock -n 9 || echo overlap >>log; echo started >>log
        while :; do sleep 0.1; done";
    for subcommand in [&["cron", "job", "* * * * * *"][..], &["lead", "job"], &["run", "job"]] {
        let etcds = Etcds::start(1);
        let urls = url_list(&etcds);
        let folder = tempfile::tempdir().unwrap();
        let log = || std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
        let _hosts = [(); 2].map(|()| {
            let mut host = tokio::process::Command::from(test_support::cli!(urls));
            host.args(subcommand).args(["sh", "-c", script]);
            host.current_dir(&folder).kill_on_drop(true).spawn().unwrap()
        });

        support::eventually("the command", LIMIT, || !log().is_empty());
        output(&urls, &["revoke", "--yes", "job"]);
        support::eventually("its successor", LIMIT, || log().matches("started").count() == 2);
        assert!(!log().contains("overlap"), "{subcommand:?}");
    }
}
