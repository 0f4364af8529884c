//! Puts each server into each failing state, and checks that every method and subcommand names it.
//!
//! A call may succeed, as a read on a full server does, but no acquisition may.

use std::{fmt::Display, thread};

use futures::{
    FutureExt,
    future::{LocalBoxFuture, join_all},
};
use quorumlock::{LockOptions, Locker, RunError, Ticket};

use crate::support::{
    Server,
    futures::eventually_async,
    timing::{HOUR, LIMIT, SECOND, assert_meets_deadline},
};

/// A message must contain one of `names`, and none of `misleading`.
struct Cause {
    names: &'static [&'static str],
    misleading: &'static [&'static str],
}

const NOT_SLOW: &[&str] = &["unusable", "node_timeout"];
const STOPPED: Cause = Cause { names: &["Connection refused"], misleading: NOT_SLOW };
const FROZEN: Cause = Cause {
    names: &["no reply", "not responding", "timed out"],
    misleading: &["unusable", "quarantined"],
};
const QUARANTINED: Cause = Cause { names: &["quarantined"], misleading: NOT_SLOW };
const READ_ONLY: Cause = Cause {
    names: &["replica", "standby", "does not allow writes", "read-only", "read_only"],
    misleading: NOT_SLOW,
};
const FULL: Cause = Cause { names: &["memory"], misleading: NOT_SLOW };
const DENIED: Cause = Cause { names: &["WRONGPASS"], misleading: NOT_SLOW };

/// The messages of a call that timed out before it found the cause, as it can on a stalled machine.
const LATE: [&str; 4] = ["no reply", "not responding", "timed out", "in progress"];

/// Each subcommand, and whether it needs a lock or reports the state.
const SUBCOMMANDS: [(&str, bool); 9] = [
    ("run -w 2s x -- true", true),
    ("run -w 2s --permits 2 x -- true", true),
    ("run -w 2s -s x -- true", true),
    ("run -w 2s --once-per 1h x -- true", true),
    ("status", true),
    ("doctor", true),
    ("who", false),
    ("who ticket", false),
    ("jobs", false),
];

/// The name of a call, whether it must fail, and its error.
type Outcome = (&'static str, bool, Option<String>);

fn call<'a, T, E: Display>(
    name: &'static str,
    must_fail: bool,
    future: impl Future<Output = Result<T, E>> + 'a,
) -> LocalBoxFuture<'a, Outcome> {
    future.map(move |result| (name, must_fail, result.err().map(|e| e.to_string()))).boxed_local()
}

async fn call_methods(locker: &Locker, ticket: &Ticket, cause: &Cause) -> Vec<Outcome> {
    let mut calls = vec![
        call("acquire", true, locker.acquire("a")),
        call("try_acquire_fenced", true, locker.try_acquire_fenced("b")),
        call("run", true, locker.run("c", async |_| Ok::<_, RunError>(()))),
        call("try_run", true, locker.try_run("d", async |_| Ok::<_, RunError>(()))),
        call("acquire_all", true, locker.acquire_all(["e", "f"])),
        call("permit", true, locker.permit("g", 2)),
        call("try_permit", true, locker.try_permit("h", 2)),
        call("read", true, locker.acquire_shared("i")),
        call("write", true, locker.acquire_fenced("j")),
        call("lead_with", true, locker.lead_with("k", async |_| ())),
        call("holder", false, locker.holder("x")),
        call("holders", false, locker.holders()),
        call("completions", false, locker.completions()),
        call("completion_ttl", false, locker.completion_ttl("x")),
        call("delete_completion", false, locker.delete_completion("x")),
        call("jobs", false, locker.jobs()),
        call("job", false, locker.job("job")),
        call("pause_job", false, locker.pause_job("job")),
        call("trigger_job", false, locker.trigger_job("job")),
        call("cancel_job_trigger", false, locker.cancel_job_trigger("job")),
        call("remove_job", false, locker.remove_job("job")),
    ];
    // A quarantine ends the ticket, and the other two wait it out.
    if cause.names != QUARANTINED.names {
        calls.extend([
            call("resume", true, locker.resume(ticket)),
            call("once", true, locker.once("l", HOUR, async |_| Ok::<_, RunError>(()))),
            call("wait_until_ready", true, locker.wait_until_ready()),
        ]);
    }
    join_all(calls).await
}

/// Returns whether the command succeeded, and its output.
fn quorumlock(url: &str, arguments: &str) -> (bool, String) {
    let output = test_support::cli!(url).args(arguments.split(' ')).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Returns an error if calls were [`LATE`], and panics after any other wrong result.
async fn check(url: &str, cause: &Cause, inject: impl FnOnce()) -> Result<(), String> {
    // The quarantine must outlast the calls.
    let locker = Locker::builder()
        .urls(url)
        .new_fleet()
        .ttl(SECOND * 60)
        .max_ttl(SECOND * 60)
        .connect()
        .await
        .unwrap();
    let ticket = locker.acquire("ticket").await.unwrap().detach(HOUR).await.unwrap();
    let schedule = quorumlock::Schedule::every(HOUR);
    let registered = async {
        while locker.job("job").await.unwrap().is_none() {
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::select! {
        Err(error) = locker.schedule("job", schedule, async |_, _| Ok::<_, RunError>(())) => panic!("{error}"),
        () = registered => {}
    }
    locker.acquire("job").await.unwrap().release().await.unwrap();

    inject();
    let is_named = |text: &str| cause.names.iter().any(|name| text.contains(name));
    let is_noticed = || is_named(&locker.nodes()[0].state.to_string());
    eventually_async("the node's state to name the cause", LIMIT * 2, is_noticed).await;

    let commands = SUBCOMMANDS.map(|(arguments, must_fail)| {
        let url = url.to_owned();
        thread::spawn(move || {
            let (is_success, output) = quorumlock(&url, arguments);
            (arguments, must_fail, (!is_success).then_some(output))
        })
    });
    let locker = locker.with_options(LockOptions::new().wait_timeout(SECOND * 2));
    let mut wrong = call_methods(&locker, &ticket, cause).await;
    wrong.extend(commands.map(|command| command.join().unwrap()));

    wrong.retain(|(_, must_fail, error)| match error {
        Some(text) => !is_named(text) || cause.misleading.iter().any(|word| text.contains(word)),
        None => *must_fail,
    });
    let report = format!("expected one of {:?}: {wrong:?}", cause.names);
    let is_late = |text: &String| !is_named(text) && LATE.iter().any(|words| text.contains(words));
    assert!(wrong.iter().all(|(_, _, error)| error.as_ref().is_some_and(is_late)), "{report}");
    if wrong.is_empty() { Ok(()) } else { Err(report) }
}

/// Defines one test for each state of a server.
macro_rules! states {
    ($start:expr, $url:expr; $($name:ident: $cause:ident, |$server:ident| $inject:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
        #[ignore = "slow"]
        async fn $name() {
            assert_meets_deadline(async || {
                let $server = $start;
                Box::pin(check(&$url(&$server), &$cause, || { $inject; })).await
            })
            .await;
        }
    )*};
}

states! {
    Server::with_args(&["--appendonly", "yes", "--appendfsync", "always"]), Server::url;
    redis_stopped: STOPPED, |server| server.kill();
    redis_frozen: FROZEN, |server| server.freeze();
    redis_restarted: QUARANTINED, |server| server.restart();
    redis_full: FULL, |server| server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
    redis_demoted: READ_ONLY, |server| server.ok(&["REPLICAOF", "127.0.0.1", &server.port().to_string()]);
}

#[cfg(feature = "postgres")]
states! {
    crate::support::postgres::Postgres::start(), crate::support::postgres::Postgres::tcp_url;
    postgres_stopped: STOPPED, |server| server.shut_down();
    postgres_frozen: FROZEN, |server| server.freeze();
    postgres_crashed: QUARANTINED, |server| (server.crash(), server.restart());
    postgres_demoted: READ_ONLY, |server| server.demote();
}

#[cfg(feature = "mysql")]
states! {
    crate::support::mysql::MySql::start(), crate::support::mysql::MySql::url;
    mysql_stopped: STOPPED, |server| server.kill();
    mysql_frozen: FROZEN, |server| server.freeze();
    mysql_restarted: QUARANTINED, |server| server.restart();
    mysql_read_only: READ_ONLY, |server| server.sql("SET GLOBAL read_only = 1");
}

#[cfg(feature = "etcd")]
fn etcd_url(etcd: &crate::support::etcd::Etcds) -> String {
    format!("etcd://127.0.0.1:{}", etcd.port(0))
}

#[cfg(feature = "etcd")]
states! {
    crate::support::etcd::Etcds::start(1), etcd_url;
    etcd_stopped: STOPPED, |server| server.kill(0);
    etcd_frozen: FROZEN, |server| server.freeze(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn redis_changed_password() {
    assert_meets_deadline(async || {
        let server = Server::start();
        crate::hosted::common::set_user(&server, "app", "first-secret");
        let url = format!("redis://app:first-secret@{}", server.addr());
        Box::pin(check(&url, &DENIED, || {
            crate::hosted::common::set_user(&server, "app", "second-secret");
            crate::hosted::common::kill_connections(&server);
        }))
        .await
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn status_of_a_stopped_server_is_not_connected() {
    let server = Server::start();
    server.kill();
    let (_, output) = quorumlock(&server.url(), "status");
    assert!(output.contains("not connected: Connection refused"), "{output}");
}

#[test]
fn advice_names_the_config_file() {
    let server = Server::with_args(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]);
    let (_, output) = quorumlock(&server.url(), "doctor");
    let advice: Vec<_> = output.lines().filter(|line| line.contains("CONFIG SET")).collect();
    assert!(advice.len() == 2 && advice.iter().all(|line| line.contains("redis.conf")), "{output}");
}

#[test]
#[ignore = "slow"]
fn quarantine_of_a_second_database_names_its_first_use() {
    let server = Server::start();
    assert!(quorumlock(&server.url(), "run x -- true").0);
    let (_, output) = quorumlock(&format!("redis://{}/1", server.addr()), "run -w 2s x -- true");
    assert!(output.contains("this is its first use"), "{output}");
}

#[test]
fn password_without_a_colon_gets_a_hint() {
    let server = Server::with_args(&["--requirepass", "hunter2"]);
    let (_, output) = quorumlock(&format!("redis://hunter2@{}", server.addr()), "who");
    assert!(output.contains("SCHEME://:password@host") && !output.contains("hunter2"), "{output}");
}
