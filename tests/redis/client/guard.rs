//! Guards with real threads and permissions.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    task::{Context, Wake, Waker},
    thread,
    time::Duration,
};

use quorumlock::{LockGuard, Locker, Once};

use crate::support::{
    Reply, Server,
    acl::as_user,
    timing::{HOUR, MINUTE},
};

/// Records whether the lock's key exists while its token is being cancelled.
struct Observer {
    server: Arc<Server>,
    key_exists: OnceLock<bool>,
}

impl Wake for Observer {
    fn wake(self: Arc<Self>) {
        // Lets the I/O thread send a release that has already been queued.
        thread::sleep(Duration::from_millis(200));
        let reply = self.server.command(&["EXISTS", "quorumlock:lock:r"]);
        self.key_exists.set(reply == Reply::Int(1)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_cancelled_before_the_release_is_sent() {
    let server = Arc::new(Server::start());
    for ending in ["drop", "release", "shutdown"] {
        let builder = Locker::builder().urls(&server.url()).new_fleet().dedicated_thread();
        let locker = builder.ttl(MINUTE).max_ttl(MINUTE).connect().await.unwrap();
        let guard = locker.acquire("r").await.unwrap();
        let observer =
            Arc::new(Observer { server: Arc::clone(&server), key_exists: OnceLock::new() });
        let waker = Waker::from(Arc::clone(&observer));
        let cancelled = pin!(guard.cancellation_token().cancelled_owned());
        assert!(cancelled.poll(&mut Context::from_waker(&waker)).is_pending());
        match ending {
            "drop" => drop(guard),
            "release" => drop(guard.release().await),
            _ => {}
        }
        locker.shutdown().await;
        assert_eq!(observer.key_exists.get(), Some(&true), "{ending}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_has_a_token_unless_the_counter_is_unusable() {
    let server = Server::start();
    let has_token = async |guard: &mut LockGuard| Ok::<bool, ()>(guard.fencing_token().is_some());
    let documented = as_user(&server, "documented", &[]).connect().await.unwrap();
    assert_eq!(documented.once("a", HOUR, has_token).await, Ok(Once::Ran(true)));

    let raw = as_user(&server, "raw", &["~raw:*"]).key_prefix("quorumlock:raw:").raw_lock_keys();
    let raw = raw.connect().await.unwrap();
    assert_eq!(raw.once("raw:b", HOUR, has_token).await, Ok(Once::Ran(true)));

    server.command(&["LPUSH", "quorumlock:fence:d", "other data"]);
    assert_eq!(documented.once("d", HOUR, has_token).await, Ok(Once::Ran(false)));
}

/// Valgrind is not among the test dependencies, so this checks the cause of the crash.
#[test]
fn rustix_finds_the_vdso_through_libc() {
    let manifest: toml::Table = include_str!("../../../Cargo.toml").parse().unwrap();
    let features = &manifest["target"]["cfg(unix)"]["dependencies"]["rustix"]["features"];
    assert!(features.as_array().unwrap().contains(&"use-libc-auxv".into()));
}
