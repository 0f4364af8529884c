//! A process that forks, as servers with worker processes do.

use std::{collections::HashSet, env, os::unix::fs::chroot, process, time::Duration};

use quorumlock::Locker;
use tokio::runtime::{Builder, Runtime};

use crate::support::{Server, Twin, twin::say, wall_clock::build};

const URL: &str = "QUORUMLOCK_FORKING";
const WORKERS: usize = 4;
const LOCKS: usize = 5;

fn runtime() -> Runtime {
    // Multi-threaded, so that the parent and each child start an I/O thread.
    Builder::new_multi_thread().enable_all().build().unwrap()
}

/// Acquires several locks and reports their owner IDs to the parent test.
fn work(url: &str) {
    runtime().block_on(async {
        let locker = Locker::builder().urls(url).new_fleet().connect().await.unwrap();
        for _ in 0..LOCKS {
            let guard = locker.acquire("r").await.unwrap();
            say(&format!("had it as {}", guard.owner_id()));
            guard.release().await.unwrap();
        }
        locker.shutdown().await;
    });
}

#[test]
fn the_forking_process() {
    let Ok(url) = env::var(URL) else { return };
    work(&url);
    let parent = process::id();
    for _ in 0..WORKERS {
        // The shim forks here.
        chroot("fork").unwrap();
        if process::id() != parent {
            work(&url);
            process::exit(0);
        }
    }
    say("forked");
}

// Duplicate owner IDs would let two children hold the same lock.
#[test]
fn forked_processes_generate_distinct_owner_ids() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let shim = build("tests/support/fork_shim.c", dir.path()).expect("a C compiler, `cc`");
    let preload = ("LD_PRELOAD", shim.to_str().unwrap());
    let twin =
        Twin::start_with("runtime::forking::the_forking_process", &[(URL, &server.url()), preload]);
    let (mut owners, mut forked) = (HashSet::new(), 0);
    while owners.len() < (WORKERS + 1) * LOCKS || forked == 0 {
        let printed = twin.says("", Duration::from_secs(20));
        match printed.strip_prefix("had it as ") {
            // Compare only the random half, because the timestamps usually differ anyway.
            Some(owner) => assert!(owners.insert(owner[16..].to_owned()), "{owner} twice"),
            None => forked += 1,
        }
    }
}
