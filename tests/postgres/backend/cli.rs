//! The `quorumlock` command with a `postgres://` URL.

use std::process::Stdio;

use quorumlock::fenced::postgres::tokio_postgres::{self, NoTls};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use super::*;
use crate::support::postgres::pgbouncer::PgBouncer;

#[tokio::test]
#[ignore = "slow"]
async fn subcommands_work_on_postgres() {
    let server = Postgres::with_settings(&["fsync=on"]);
    let command = |args: &[&str]| {
        let mut command = Command::from(test_support::cli!(server.tcp_url()));
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);
        command
    };
    let output = async |args: &[&str]| {
        let output = command(args).output().await.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for subcommand in ["doctor", "status", "jobs"] {
        output(&[subcommand]).await;
    }
    assert_eq!(server.sql("SELECT to_regnamespace('quorumlock')"), "", "inspection stores nothing");

    for subcommand in ["run", "lead"] {
        assert_eq!(output(&[subcommand, "a", "--", "printenv", "QUORUMLOCK_NAME"]).await, "a\n");
    }
    assert!(output(&["doctor"]).await.contains("no problems found"));
    for expected in ["ran\n", ""] {
        assert_eq!(output(&["run", "--once-per", "1h", "report", "echo", "ran"]).await, expected);
    }
    assert!(output(&["jobs", "list"]).await.contains("report"));
    output(&["jobs", "reset", "report"]).await;
    assert_eq!(output(&["jobs"]).await, "");

    let guard = connect(server.port()).await.acquire("backup").await.unwrap();
    assert!(output(&["who"]).await.contains("backup"));
    output(&["free", "--yes", "backup"]).await;
    assert!(guard.release().await.unwrap_err().is_lost());

    let locker = connect(server.port()).await;
    let readers =
        [locker.acquire_shared("db").await.unwrap(), locker.acquire_shared("db").await.unwrap()];
    assert_ne!(output(&["run", "-s", "-n", "db", "printenv", "QUORUMLOCK_SHARED_TOKEN"]).await, "");
    assert_eq!(output(&["who", "db"]).await.matches("shared").count(), 2);
    assert_eq!(output(&["free", "--yes", "db"]).await.matches("released").count(), 2);
    for reader in readers {
        assert!(reader.release().await.unwrap_err().is_lost());
    }
    let nested = r#""$0" run db true; echo $?"#;
    let args = ["run", "-s", "db", "sh", "-c", nested, env!("CARGO_BIN_EXE_quorumlock")];
    assert_eq!(output(&args).await, "75\n");

    let args = ["cron", "tick", "* * * * * *", "--", "printenv", "QUORUMLOCK_SCHEDULED_AT"];
    let mut cron = command(&args).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(cron.stdout.take().unwrap()).lines();
    let mut next = async || timeout(LIMIT, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert!(next().await < next().await);
    kill_process(Pid::from_raw(cron.id().unwrap().try_into().unwrap()).unwrap(), Signal::TERM)
        .unwrap();
    assert_eq!(cron.wait().await.unwrap().code(), Some(143));
}

#[tokio::test]
async fn status_fails_until_the_printed_schema_is_installed() {
    let server = Postgres::start();
    server.sql("CREATE USER reader");
    let run = async |args: &[&str]| {
        let mut command = Command::from(test_support::cli!(url_as("reader", &server)));
        command.args(args);
        let output = command.output().await.unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    let (code, status) = run(&["status"]).await;
    assert!(code == 69 && status.contains("quorumlock schema"), "{code}: {status}");
    assert_eq!(run(&["who"]).await.0, 1, "no lock is held");
    server.sql(&run(&["schema"]).await.1);
    server.sql(&run(&["schema", "--upgrade"]).await.1);
    server.sql("GRANT USAGE ON SCHEMA quorumlock TO reader");
    server.sql("GRANT SELECT ON ALL TABLES IN SCHEMA quorumlock TO reader");
    assert_eq!(run(&["status"]).await.0, 0);
}

/// Returns the exit status and the output of the CLI.
async fn inspect(url: &str, subcommand: &str) -> (i32, String) {
    let mut command = Command::from(test_support::cli!(url));
    let output = command.arg(subcommand).output().await.unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[tokio::test]
async fn status_and_doctor_agree_on_a_read_only_database() {
    let server = Postgres::with_settings(&["fsync=on"]);
    let _guard = connect(server.port()).await.acquire("backup").await.unwrap();
    let url = server.tcp_url();

    // A role that only monitors says nothing about the other clients.
    let own_setting = format!("{url}?options=-cdefault_transaction_read_only%3Don");
    assert_eq!(inspect(&own_setting, "status").await.0, 0);

    server.sql("ALTER DATABASE postgres SET default_transaction_read_only = on");
    builder(&url).connect_timeout(SECOND).connect().await.unwrap_err();
    for (subcommand, expected) in [("status", 69), ("doctor", 1)] {
        let (status, output) = inspect(&url, subcommand).await;
        assert_eq!(status, expected, "{output}");
        assert!(output.contains("default_transaction_read_only") && !output.contains("voting"));
    }
    assert!(inspect(&url, "who").await.1.contains("backup"));
}

#[tokio::test]
#[ignore = "slow"]
async fn documented_alias_serves_more_clients_than_a_session_pool_which_doctor_explains() {
    let server = Postgres::start();
    let page = include_str!("../../../docs/backends/postgres.md");
    let documented = page.split_once("`locks = host=db dbname=app").unwrap().1.split('`').next();
    let pooler = PgBouncer::with_session_pools(&server, documented.unwrap());
    let clients = join_all([(); 3].map(|()| connect(pooler.port()))).await;
    for client in &clients {
        client.acquire("a").await.unwrap().release().await.unwrap();
    }

    let pooler = PgBouncer::with_session_pools(&server, "");
    let (session, connection) = tokio_postgres::connect(&pooler.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    session.simple_query("SELECT 1").await.unwrap();
    let (status, advice) = inspect(&pooler.url(), "doctor").await;
    assert!(status == 1 && advice.contains("pool may be full"), "{advice}");
    assert!(!advice.contains("credentials"), "{advice}");
}
