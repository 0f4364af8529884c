//! Raw keys shared with the real rslock crate and redis-py.
//!
//! `tests/sim/backend/protocol/raw_keys.rs` checks the polling interval and the share of turns in virtual time.

use std::{
    cell::Cell,
    env,
    io::{Read, Write},
    path::PathBuf,
    process::{Child, Stdio},
    time::Duration,
};

use futures::future::join_all;
use quorumlock::Locker;
use rslock::{Lock, LockManager};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::raw_keys::raw;
use crate::support::{Fleet, Server, process};

const NAME: &str = "locks:orders:42";
const LIMIT: Duration = Duration::from_secs(40);
/// How often the lock must pass from one library to the other.
const SWITCHES: u32 = 12;

trait ForeignLock {
    async fn acquire(&mut self);
    async fn release(&mut self);
}

struct Rslock {
    manager: LockManager,
    held: Option<Lock>,
}

impl ForeignLock for Rslock {
    async fn acquire(&mut self) {
        self.held = Some(Box::pin(self.manager.acquire_no_guard(NAME, LIMIT)).await.unwrap());
    }

    async fn release(&mut self) {
        Box::pin(self.held.take().unwrap().release()).await;
    }
}

/// The process exits when its stdin is closed.
struct RedisPy(Option<Child>);

impl RedisPy {
    fn start(url: &str) -> Self {
        let python: PathBuf =
            env::var_os("QUORUMLOCK_PYTHON").unwrap_or_else(|| "/usr/bin/python3".into()).into();
        let mut command = process::mortal_command(python);
        command.args(["-c", include_str!("redis_py_lock.py"), url, NAME]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Self(Some(process::spawn(command)))
    }

    async fn call(&mut self, method: &'static str) {
        let mut child = self.0.take().unwrap();
        let call = spawn_blocking(move || {
            writeln!(child.stdin.as_mut().unwrap(), "{method}").unwrap();
            child
                .stdout
                .as_mut()
                .unwrap()
                .read_exact(&mut [0; 3])
                .expect("a reply from redis-py, which tests/run installs");
            child
        });
        self.0 = Some(call.await.unwrap());
    }
}

impl ForeignLock for RedisPy {
    async fn acquire(&mut self) {
        self.call("acquire").await;
    }

    async fn release(&mut self) {
        self.call("release").await;
    }
}

/// A critical section that detects overlaps, and counts how often the library in it changes.
#[derive(Default)]
struct Section {
    is_occupied: Cell<bool>,
    last: Cell<&'static str>,
    switches: Cell<u32>,
}

impl Section {
    async fn run(&self, library: &'static str) {
        assert!(!self.is_occupied.replace(true), "{library} overlaps with {}", self.last.get());
        if self.last.replace(library) != library {
            self.switches.set(self.switches.get().saturating_add(1));
        }
        sleep(Duration::from_millis(5)).await;
        self.is_occupied.set(false);
    }
}

async fn check_sharing(locker: &Locker, foreign: &mut impl ForeignLock) {
    foreign.acquire().await;
    let holder = locker.holder(NAME).await.unwrap().unwrap();
    assert_eq!(holder.identity(), "");
    locker.force_release(NAME, &holder).await.unwrap_err();
    let mut waiter = Box::pin(locker.acquire(NAME));
    timeout(Duration::from_millis(200), &mut waiter).await.unwrap_err();
    foreign.release().await;
    waiter.await.unwrap().release().await.unwrap();

    let section = Section::default();
    let ours = join_all((0..4).map(async |_| {
        while section.switches.get() < SWITCHES {
            let _guard = locker.acquire_fenced(NAME).await.unwrap();
            section.run("quorumlock").await;
        }
    }));
    let theirs = async {
        while section.switches.get() < SWITCHES {
            foreign.acquire().await;
            section.run("foreign").await;
            foreign.release().await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(LIMIT, futures::future::join(ours, theirs)).await.expect("both libraries get turns");
}

async fn check_rslock(nodes: usize) {
    let fleet = Fleet::start(nodes);
    let mut rslock = Rslock { manager: LockManager::new(fleet.urls()), held: None };
    check_sharing(&raw(&fleet.urls().join(",")).await, &mut rslock).await;
}

#[tokio::test]
async fn rslock_shares_a_lock_on_one_node() {
    check_rslock(1).await;
}

#[tokio::test]
async fn rslock_shares_a_lock_on_three_nodes() {
    check_rslock(3).await;
}

#[tokio::test]
async fn redis_py_shares_a_lock() {
    let server = Server::start();
    let mut python = RedisPy::start(&server.url());
    check_sharing(&raw(&server.url()).await, &mut python).await;
    assert!(python.0.unwrap().wait().unwrap().success());
}
