//! Takes a contended lock from rslock to raw keys and then to prefixed keys, by the steps of Migration.

use std::{
    cell::{Cell, RefCell},
    fs,
    time::{Duration, Instant},
};

use quorumlock::{FencingToken, LockOptions, Locker, RunError};
use rslock::LockManager;
use tokio::time::sleep;

use crate::support::{
    Fleet,
    futures::eventually_async,
    manual::assert_documented,
    timing::{GENEROUS_TIMEOUT, LIMIT, MINUTE, MS},
};

const PAGE: &str = include_str!("../../../docs/migration.md");
const WARM_UP: &str = "run orders:warm-up true";
const QUARANTINE: Duration = Duration::from_secs(10);
/// How often each replica takes the lock before the rollout continues.
const TURNS: u32 = 10;

#[derive(Clone, Copy, PartialEq)]
enum Version {
    Rslock,
    Raw,
    Both,
    Prefixed,
}

#[derive(Debug, Default)]
struct Findings {
    holders: u32,
    overlaps: u32,
    latest_token: Option<FencingToken>,
    tokens_out_of_order: u32,
    /// The longest that a replica took to start, or between two of its turns.
    longest_pause: Duration,
}

thread_local! {
    static FINDINGS: RefCell<Findings> = RefCell::default();
}

async fn critical_section() {
    FINDINGS.with_borrow_mut(|findings| {
        findings.overlaps += findings.holders;
        findings.holders += 1;
    });
    sleep(MS(20)).await;
    FINDINGS.with_borrow_mut(|findings| findings.holders -= 1);
}

async fn write_order(token: FencingToken) -> Result<(), RunError> {
    FINDINGS.with_borrow_mut(|findings| {
        let previous = findings.latest_token.replace(token);
        findings.tokens_out_of_order += u32::from(previous >= Some(token));
    });
    critical_section().await;
    Ok(())
}

include!("manual.rs");

/// A client with the settings of the production checklist.
fn client(fleet: &Fleet, is_raw: bool) -> Locker {
    let builder = Locker::builder().nodes(fleet.urls()).node_timeout(GENEROUS_TIMEOUT);
    let builder = if is_raw { builder.raw_lock_keys() } else { builder };
    builder.connect_lazy().unwrap().with_options(LockOptions::new().max_hold(MINUTE))
}

/// The process of one version.
enum Program {
    Rslock(LockManager),
    One(Locker),
    Both { raw: Locker, prefixed: Locker },
}

impl Program {
    fn start(fleet: &Fleet, version: Version) -> Self {
        match version {
            Version::Rslock => Self::Rslock(LockManager::new(fleet.urls())),
            Version::Raw => Self::One(client(fleet, true)),
            Version::Both => {
                Self::Both { raw: client(fleet, true), prefixed: client(fleet, false) }
            }
            Version::Prefixed => Self::One(client(fleet, false)),
        }
    }

    async fn take_turn(&self) {
        match self {
            Self::Rslock(manager) => {
                let lock = Box::pin(manager.acquire_no_guard("orders:42", MINUTE)).await.unwrap();
                critical_section().await;
                Box::pin(lock.release()).await;
            }
            Self::One(locker) => {
                locker
                    .run("orders:42", async |guard| write_order(guard.token()).await)
                    .await
                    .unwrap();
            }
            Self::Both { raw, prefixed } => update_order(raw, prefixed).await.unwrap(),
        }
    }
}

struct Replica {
    /// `None` stops the replica.
    version: Cell<Option<Version>>,
    turns: Cell<u32>,
}

impl Replica {
    async fn run(&self, fleet: &Fleet) {
        let mut last_turn = Instant::now();
        while let Some(version) = self.version.get() {
            let program = Program::start(fleet, version);
            while self.version.get() == Some(version) {
                program.take_turn().await;
                self.turns.set(self.turns.get() + 1);
                FINDINGS.with_borrow_mut(|findings| {
                    findings.longest_pause = findings.longest_pause.max(last_turn.elapsed());
                });
                last_turn = Instant::now();
                sleep(MS(10)).await;
            }
        }
    }
}

/// Starts two replicas with rslock, and deploys each version to one replica at a time.
async fn roll_out(warms_up: bool, versions: &[Version]) -> Findings {
    let fleet = Fleet::start(3);
    let replicas = [(); 2]
        .map(|()| Replica { version: Cell::new(Some(Version::Rslock)), turns: Cell::new(0) });
    let let_all_work = async || {
        for replica in &replicas {
            replica.turns.set(0);
        }
        let have_worked = || replicas.iter().all(|replica| replica.turns.get() >= TURNS);
        eventually_async("every replica's turns", 3 * LIMIT, have_worked).await;
    };

    let operator = async {
        let_all_work().await;
        if warms_up {
            warm_up(&fleet).await;
        }
        for version in versions {
            for replica in &replicas {
                replica.version.set(Some(*version));
                let_all_work().await;
            }
        }
        for replica in &replicas {
            replica.version.set(None);
        }
    };
    tokio::join!(replicas[0].run(&fleet), replicas[1].run(&fleet), operator);
    FINDINGS.take()
}

async fn warm_up(fleet: &Fleet) {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("quorumlock.toml");
    fs::write(&config, "raw_lock_keys = true").unwrap();

    let mut command = crate::quorumlock(fleet, &WARM_UP.split(' ').collect::<Vec<_>>());
    command.env("QUORUMLOCK_CONFIG", config);
    assert!(tokio::process::Command::from(command).status().await.unwrap().success());
}

#[test]
fn page_contains_the_tested_steps() {
    assert_documented(PAGE, include_str!("manual.rs"));
    assert!(PAGE.contains(&format!("quorumlock {WARM_UP}")));
}

#[tokio::test]
#[ignore = "slow"]
async fn migration_has_no_overlap_and_no_quarantine() {
    let findings = roll_out(true, &[Version::Raw, Version::Both, Version::Prefixed]).await;
    assert_eq!((findings.overlaps, findings.tokens_out_of_order), (0, 0), "{findings:?}");
    assert!(findings.longest_pause < QUARANTINE, "{findings:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn migration_without_the_warm_up_and_the_second_rollout_has_both() {
    let findings = roll_out(false, &[Version::Raw, Version::Prefixed]).await;
    assert!(findings.overlaps > 0 && findings.longest_pause >= QUARANTINE, "{findings:?}");
}
