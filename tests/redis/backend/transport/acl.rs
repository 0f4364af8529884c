//! Behaviour when ACL permissions are missing.

use std::{assert_matches, sync::Arc, time::Duration};

use quorumlock::{LockOptions, Locker, NodeState, Once};

use crate::support::{
    Reply, Server,
    acl::{as_user, set_user},
    checks::{all_vote, key, node},
    futures::eventually_async,
};

/// The timeout for expected events.
const SOON: Duration = Duration::from_secs(10);
/// Rules that revoke a required permission, and its name in the error.
const NEEDED: [(&str, &str); 11] = [
    ("-info", "'info'"),
    ("-script", "'script|load'"),
    ("-evalsha", "'evalsha'"),
    ("-eval", "lacks ACL permissions for EVAL on quorumlock:marker"),
    ("-get", "lacks ACL permissions for GET on quorumlock:marker"),
    ("-set", "lacks ACL permissions for SET on quorumlock:marker"),
    ("-exists", "lacks ACL permissions for EXISTS on quorumlock:marker"),
    ("-pttl", "lacks ACL permissions for PTTL on quorumlock:marker"),
    ("-pexpire", "lacks ACL permissions for PEXPIRE on quorumlock:marker"),
    ("-del", "lacks ACL permissions for DEL on quorumlock:marker"),
    ("-incr", "lacks ACL permissions for INCR on quorumlock:marker"),
];
/// Rules that revoke an optional permission.
const DISPENSABLE: [&str; 9] = [
    "-publish",
    "-subscribe",
    "-client",
    "resetchannels",
    "-ping",
    "-time",
    "-zadd",
    "-zpopmin",
    "-zremrangebylex",
];

/// Whether scripts can check permissions in advance. Redis 6 lacks `redis.acl_check_cmd`.
fn checks_permissions(server: &Server) -> bool {
    server.is_at_least(7)
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_required_permission_is_reported_immediately() {
    let server = Server::start();
    if !checks_permissions(&server) {
        return;
    }
    for (change, named) in NEEDED {
        let connected = as_user(&server, &format!("without{change}"), &[change]).connect().await;
        let message = connected.expect_err(change).to_string();
        assert!(message.contains(named), "{change} {named}: {message}");
        assert!(!server.exists("quorumlock:marker"), "{change}");
    }
    // The result is the same if another client has already admitted the node.
    let whole = as_user(&server, "whole", &[]).connect().await.unwrap();
    whole.try_acquire("r").await.unwrap().release().await.unwrap();
    for (change, named) in NEEDED {
        let connected = as_user(&server, &format!("without{change}"), &[change]).connect().await;
        let message = connected.expect_err(change).to_string();
        assert!(message.contains(named), "{change} {named}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_missing_permissions_are_reported() {
    let server = Server::start();
    if !checks_permissions(&server) {
        return;
    }
    let message = |changes: &'static [&str]| {
        let builder = as_user(&server, "some", changes);
        async { builder.connect().await.expect_err("a refusal").to_string() }
    };
    let command_error = message(&["-exists", "-set", "-del"]).await;
    assert!(
        command_error.contains("lacks ACL permissions for SET, EXISTS, DEL on"),
        "{command_error}"
    );
    let key_error = message(&["resetkeys", "~other:*"]).await;
    let read_only_error = message(&["resetkeys", "%R~quorumlock:*"]).await;
    for error in [key_error, read_only_error] {
        assert!(
            error.contains("lacks ACL permissions for GET, SET on quorumlock:marker"),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locking_works_without_optional_permissions() {
    let server = Server::start();
    for change in [&[][..], &DISPENSABLE[..]].into_iter().chain(DISPENSABLE.chunks(1)) {
        let locker = as_user(&server, "some", change).connect().await.unwrap();
        locker.try_acquire("r").await.unwrap().release().await.unwrap();
        locker.try_acquire_fenced("r").await.unwrap().release().await.unwrap();
        let once = locker.once("r", SOON, async |_| Ok::<_, ()>(())).await;
        assert_matches!(once, Ok(Once::Ran(()) | Once::AlreadyRan), "{change:?}: {once:?}");
        locker.shutdown().await;
        assert!(!server.exists(&key("r")), "{change:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn waiters_leave_no_key_without_any_one_optional_permission() {
    let server = Server::start();
    let whole = as_user(&server, "whole", &[]).connect().await.unwrap();
    for change in DISPENSABLE {
        let limited = as_user(&server, "some", &[change]).connect().await.unwrap();
        for (holder, waiter) in [(&limited, &whole), (&whole, &limited), (&limited, &limited)] {
            let held = holder.acquire(change).await.unwrap();
            // An abandoned wait must not leave a queue entry that receives the lock later.
            let impatient = LockOptions::new().wait_timeout(Duration::from_millis(50));
            waiter.with_options(impatient).acquire(change).await.unwrap_err();
            let refusals = server.calls("pttl");
            let (next, ()) = tokio::join!(waiter.acquire(change), async {
                eventually_async("a refusal", SOON, || server.calls("pttl") > refusals).await;
                held.release().await.expect(change);
            });
            next.expect(change).release().await.expect(change);
            assert_eq!(server.get(&key(change)), None, "{change}");
        }
        limited.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn release_without_the_time_leaves_the_queue_intact() {
    const QUEUE: &str = "quorumlock:wait:r";
    let server = Server::start();
    let locker = as_user(&server, "some", &["-time"]).connect().await.unwrap();
    let held = locker.acquire("r").await.unwrap();
    // The entry of a waiter that may read the time.
    server.command(&["ZADD", QUEUE, "0", &format!("{} 1 0 10000 - 1 0", "a".repeat(32))]);
    held.release().await.unwrap();
    assert!(server.exists(QUEUE) && !server.exists(&key("r")));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_may_not_publish_does_not_wait_for_notifications() {
    let server = Server::start();
    if !checks_permissions(&server) {
        return;
    }
    let _limited = as_user(&server, "some", &["-publish"]).connect().await.unwrap();
    assert_eq!(server.calls("subscribe"), 0);
    let _whole = as_user(&server, "whole", &[]).connect().await.unwrap();
    assert_eq!(server.calls("subscribe"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_optional_command_is_tried_once() {
    let server = Server::start();
    let locker = as_user(&server, "some", &["-client"]).connect().await.unwrap();
    let denied = || {
        let log = server.command(&["ACL", "LOG"]).into_array();
        let counts = log.into_iter().map(|entry| match &entry.into_array()[..] {
            [_, Reply::Int(count), ..] => *count,
            entry => panic!("{entry:?}"),
        });
        counts.sum::<i64>()
    };
    // fred sends the command on every connection, and this library only on the first.
    assert_eq!(denied(), 2);
    for reconnected in 1..=3 {
        let connected = server.total_connections();
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        eventually_async("a new connection that votes", SOON, || {
            server.total_connections() > connected && all_vote(&locker)
        })
        .await;
        assert_eq!(denied(), 2 + reconnected);
    }
}

/// Revokes a connected client's permission, then restores it.
async fn taken_and_given_back(server: Arc<Server>, change: &'static str, named: &'static str) {
    let (user, resource) = (format!("user{change}"), format!("r{change}"));
    let locker = as_user(&server, &user, &[]).connect().await.unwrap();
    eventually_async("its vote", SOON, || all_vote(&locker)).await;
    // Cover a new counter, one that must read the high-water mark, and one that need not.
    let counters = [("new", None), ("first", Some(64)), ("within", Some(70))]
        .map(|(name, counter)| (format!("{name}{change}"), counter));
    for (name, counter) in &counters {
        if let Some(counter) = counter {
            server.set_raw(&format!("quorumlock:fence:{name}"), &counter.to_string(), None);
        }
    }
    set_user(&server, &user, &[change]);
    let mut granted = Vec::new();
    for (name, counter) in &counters {
        let token = locker.try_acquire_fenced(name).await.map(|guard| guard.token().get());
        granted.push(token.unwrap_or(0).max(counter.unwrap_or(LARGEST)));
    }
    // A vote detects the permissions it lacks, and the next inspection (within 5 s) detects the
    // rest. Some cases also leave a pending release.
    drop(locker.try_acquire(&resource).await);
    let is_told = || {
        let NodeState::Refused { why } = node(&locker, 0).state else { return false };
        assert!(why.contains(named), "{change} {named}: {why}");
        true
    };
    eventually_async(named, SOON, is_told).await;
    let error = locker.try_acquire(&resource).await.expect_err(change).to_string();
    assert!(error.contains(named), "{change} {named}: {error}");
    set_user(&server, &user, &[&change.replace('-', "+")]);
    eventually_async("its vote", SOON, || all_vote(&locker)).await;
    eventually_async("no key", SOON, || !server.exists(&key(&resource))).await;
    locker.try_acquire(&resource).await.unwrap().release().await.unwrap();
    for ((name, _), before) in counters.iter().zip(granted) {
        let free = || !server.exists(&key(name));
        eventually_async("no key", SOON, free).await;
        let token = locker.try_acquire_fenced(name).await.unwrap().token().get();
        assert!(token > before, "{token} after {before} for {name}");
    }
}

/// The high-water mark from earlier grants on other resources.
const LARGEST: u64 = 640;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn revoked_permission_disables_the_node_until_restored() {
    let server = Arc::new(Server::start());
    if !checks_permissions(&server) {
        return;
    }
    server.set_raw("quorumlock:max", &LARGEST.to_string(), None);
    // Scripts are loaded at the next admission, and not before.
    let needed = NEEDED.into_iter().filter(|(change, _)| *change != "-script");
    let tests = needed.map(|(change, named)| {
        tokio::spawn(taken_and_given_back(Arc::clone(&server), change, named))
    });
    for test in tests.collect::<Vec<_>>() {
        test.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn refused_node_completes_releases_before_extending() {
    let server = Server::start();
    if !checks_permissions(&server) {
        return;
    }
    let locker = as_user(&server, "some", &[]).connect().await.unwrap();
    let mut held = locker.try_acquire("held").await.unwrap();
    let other = locker.try_acquire("other").await.unwrap();
    set_user(&server, "some", &["-del"]);
    drop(other);
    let is_refused = || matches!(node(&locker, 0).state, NodeState::Refused { .. });
    eventually_async("a refusal", SOON, is_refused).await;
    assert_eq!(node(&locker, 0).owed_releases, 1);
    let error = held.extend(SOON).await.unwrap_err();
    assert!(!error.is_lost() && error.to_string().contains("releases that it missed"), "{error}");
    set_user(&server, "some", &["+del"]);
    eventually_async("its vote", SOON, || all_vote(&locker)).await;
    held.extend(SOON).await.unwrap();
    held.release().await.unwrap();
}

// A renamed command is detected as missing without any extra ACL permission.
#[tokio::test(flavor = "multi_thread")]
async fn missing_command_is_named_in_the_error() {
    let server = Server::with_args(&["--rename-command", "PEXPIRE", "hidden"]);
    if !checks_permissions(&server) {
        return;
    }
    let connected = Locker::builder().new_fleet().urls(&server.url()).connect().await;
    let message = connected.expect_err("a refusal").to_string();
    assert!(message.contains("disabled or renamed PEXPIRE"), "{message}");
}
