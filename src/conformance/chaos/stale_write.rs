//! The script of [`STALE_WRITE`]. Random faults rarely outlast a lock between a read and a write,
//! so without it, most ledgers would pass their audit even if they had no fence.
//!
//! 1. A client reads the accounts under the ledger's lock, and delays its write.
//! 2. It is frozen, so that its lock expires. If it cannot be frozen, an operator frees its lock.
//! 3. Another client acquires the lock, and makes a transfer.
//! 4. The first client writes.
//!
//! The checker reports a violation unless the fence rejects that write, and therefore also if an
//! earlier step times out.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{
    check::recovery_limit,
    clients::Clients,
    deployment::Deployment,
    fault::Effect,
    history::{ClientId, Event, Stored},
    plan::{Plan, STALE_WRITE},
    stage::Stage,
    workload::{Command, Dice},
};

const OPERATOR: ClientId = 1;
const HOLDER: ClientId = 2;
/// Lets a thawed client finish its transaction.
const THAW_TIME: Duration = Duration::from_millis(200);
const MAX_FREEZES: u32 = 20;

pub(super) async fn run(deployment: &dyn Deployment, clients: &Clients<'_>, plan: &Plan) {
    let profile = deployment.profile();
    let stage = Stage {
        name: STALE_WRITE,
        clients,
        nodes: profile.nodes,
        dice: &Dice::new(plan.seed),
        duration: recovery_limit(&profile, plan),
        victim: HOLDER,
    };
    clients.wait_for_first_locks().await;
    let _script = stage.begin_for_victim(&[], &[]);

    clients.send(HOLDER, Command::DelayWrite);
    let read = clients.first_entry(|entry| matches!(entry.event, Event::WriteDelayed { .. }));
    let Ok(read) = timeout(stage.duration, read).await else {
        return clients.send(HOLDER, Command::Write);
    };

    let wait_for_successor = async || {
        let transfer = clients.first_entry(|entry| {
            let is_stored = matches!(entry.event, Event::Transferred { stored: Stored::Yes, .. });
            is_stored && entry.at > read.at
        });
        timeout(stage.duration, transfer).await.ok();
    };
    if clients.are_processes() {
        freeze_during(deployment, &stage, wait_for_successor).await;
    } else {
        clients.send(OPERATOR, Command::FreeLedger(HOLDER));
        wait_for_successor().await;
    }

    clients.send(HOLDER, Command::Write);
    let write = clients.first_entry(|entry| {
        matches!(entry.event, Event::Transferred { hold, .. } if Some(hold) == read.event.hold())
    });
    timeout(stage.duration, write).await.ok();
}

/// Freezes the victim at a moment when it holds no file lock, which would block its successor too.
async fn freeze_during(deployment: &dyn Deployment, stage: &Stage<'_>, wait: impl AsyncFn()) {
    for _ in 0..MAX_FREEZES {
        let mut is_blocked = false;
        let wait_unless_blocked = async {
            is_blocked = deployment.is_blocked().await;
            if is_blocked {
                drop(stage.begin(&stage.all_nodes(), &[Effect::Stall]));
            } else {
                wait().await;
            }
        };
        stage.pause_victim(wait_unless_blocked).await;

        if !is_blocked {
            return;
        }
        sleep(THAW_TIME).await;
    }
}
