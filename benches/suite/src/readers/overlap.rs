//! Compares `run_shared` on a lock that other readers hold with `run` on new names.

use std::{slice, time::Duration};

use quorumlock::{LockGuard, Locker, LockerBuilder};

use super::{NAME, TASKS};
use crate::{
    cpu,
    dataset::{Dataset, OURS},
    error::Failure,
    locker::{self, AnyLocker},
    measure::{PAIRS, SERVER_CPU, micros, pairs},
    plan::{Plan, in_turn, runtime},
    shared,
    support::Server,
    uncontended::count,
};

pub const SUBJECT: &str = "quorumlock, overlapping run_shared";
/// The name that all readers share.
pub const LOCK: &str = "catalog";

const OTHER_READERS: [usize; 4] = [1, 8, 64, 400];
/// Long enough that no renewal falls into a measurement.
const TTL: Duration = Duration::from_mins(15);
/// The size of a list of readers, and so its cost, would otherwise depend on the host's name.
const IDENTITY: &str = "orders-api-7f9c:4242";

pub fn run(plan: Plan, data: &mut Dataset) {
    let runtime = runtime();
    for tasks in plan.settings(&TASKS).iter().copied() {
        for others in plan.settings(&OTHER_READERS).iter().copied() {
            let row = [count(others, "other reader"), count(tasks, "task")].join(", ");
            let server = Server::start();
            let [holder, client] = [(); 2]
                .map(|()| runtime.block_on(connect(builder(server.url()))).expect("connected"));
            let _guards = runtime.block_on(hold(&holder, others)).expect("readers");

            let exclusive = AnyLocker::Ours(client.clone());
            let overlapping = AnyLocker::Overlapping(client.clone(), LOCK);
            let subjects = [(OURS, &exclusive), (SUBJECT, &overlapping)];
            for round in 0..plan.pick(7, 2) {
                for (subject, locker) in in_turn(&subjects, round) {
                    let lockers = slice::from_ref(locker);
                    data.undisturbed(|data| {
                        runtime.block_on(pairs(lockers, tasks, plan.ms(50, 20)));

                        let before = cpu::of(&[server.pid()]);
                        let seen = runtime.block_on(pairs(lockers, tasks, plan.ms(400, 50)));
                        let server_cpu = cpu::of(&[server.pid()]).saturating_sub(before);
                        let cpu_per_pair = micros(server_cpu) / seen.succeeded();
                        data.add(NAME, &row, PAIRS, subject, seen.rate());
                        data.add(NAME, &row, SERVER_CPU, subject, cpu_per_pair);
                    });
                }
            }

            runtime.block_on(client.shutdown());
            runtime.block_on(holder.shutdown());
        }
    }
}

pub fn builder(url: String) -> LockerBuilder {
    locker::builder(&[url], TTL)
}

pub async fn connect(builder: LockerBuilder) -> Result<Locker, Failure> {
    Ok(builder.connect().await?.with_identity(IDENTITY))
}

/// Acquires [`LOCK`] for that many readers.
pub async fn hold(locker: &Locker, readers: usize) -> Result<Vec<LockGuard>, Failure> {
    let mut guards = Vec::new();
    for _ in 0..readers {
        guards.push(shared::acquire(locker, LOCK).await?);
    }
    Ok(guards)
}
