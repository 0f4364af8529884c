//! Sends SIGTERM to the example at many moments of its work.

use std::cell::Cell;

use rustix::process::Signal;
use tokio::time::sleep;

use super::{
    POST,
    harness::{Deployment, send, until_ready},
    transfer,
};
use crate::support::{
    futures::eventually_resolves,
    process::free_port,
    timing::{MINUTE, MS},
};

/// Makes each step slow, and counts it twice: in a sequence, which a rollback does not undo, and in a table.
const COUNT_STEPS: &str = "
    CREATE SEQUENCE begun;
    CREATE TABLE ended (step bigint);
    CREATE FUNCTION step() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO ended VALUES (nextval(''begun'')); PERFORM pg_sleep(0.15); RETURN NULL; END';
    CREATE TRIGGER step BEFORE INSERT ON transfers EXECUTE FUNCTION step();
    CREATE TRIGGER step BEFORE DELETE ON outbox EXECUTE FUNCTION step();
    CREATE TRIGGER step BEFORE INSERT ON audits EXECUTE FUNCTION step();";
const BEGUN: &str = "SELECT last_value FROM begun";
const ENDED: &str = "SELECT count(*) FROM ended";
const ROUNDS: u64 = 16;

async fn every_step_ends(deployment: &Deployment) {
    let next_id = Cell::new(0);
    for round in 0..ROUNDS {
        let port = free_port();
        let mut replica = deployment.start_replica(port);
        until_ready(port).await;
        if round == 0 {
            deployment.execute(COUNT_STEPS).await;
        }

        // The clients disconnect while their transfers run or wait for the lock.
        let before = deployment.column(BEGUN).await;
        let mut clients = Vec::new();
        for _ in 0..3 {
            let id = next_id.replace(next_id.get() + 1);
            clients.push(send(port, POST, &transfer(id, 1, 2, 1)).await.unwrap());
        }
        eventually_resolves("a step to begin", MINUTE, async || {
            deployment.column(BEGUN).await > before
        })
        .await;
        drop(clients);

        // The moments cover the transfers, and a whole cycle of the leader.
        sleep(MS(45 * round)).await;
        replica.signal(Signal::TERM);
        replica.assert_clean_exit().await;
        assert_eq!(deployment.column(ENDED).await, deployment.column(BEGUN).await, "round {round}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_step_ends_with_locks_on_redis() {
    let deployment = Deployment::new().await;
    let _redis = deployment.start_redis();
    every_step_ends(&deployment).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_step_ends_with_locks_on_postgres() {
    let mut deployment = Deployment::new().await;
    deployment.lock_in_the_database();
    every_step_ends(&deployment).await;
}
