//! The example with a backlog of receipts, and with a replica whose database stops replying.

use super::{
    CLOSE_GATE, OPEN_GATE, POST,
    harness::{Deployment, send, status, until_ready},
    transfer,
};
use crate::support::{futures::eventually_resolves, process::free_port, timing::MINUTE};

/// Blocks each of the service's three steps while the gate is closed.
const GATES: &str = "
    CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(2); RETURN NULL; END';
    CREATE TRIGGER gate BEFORE INSERT ON transfers EXECUTE FUNCTION gate();
    CREATE TRIGGER gate BEFORE DELETE ON outbox EXECUTE FUNCTION gate();
    CREATE TRIGGER gate BEFORE INSERT ON audits EXECUTE FUNCTION gate();";
const ALL_AT_THE_GATE: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory' HAVING count(*) = 3";
const OUTBOX_IS_EMPTY: &str = "SELECT count(*) FROM outbox HAVING count(*) = 0";

#[tokio::test]
#[ignore = "slow"]
async fn other_replica_takes_over_every_step_whose_reply_is_lost() {
    let deployment = Deployment::new().await;
    let _redis = deployment.start_redis();
    let [first, second] = [free_port(), free_port()];
    let (_first, proxy) = deployment.start_replica_behind_proxy(first);
    until_ready(first).await;

    deployment.execute(GATES).await;
    deployment.execute(CLOSE_GATE).await;
    let _request = send(first, POST, &transfer(1, 1, 2, 70)).await.unwrap();
    deployment.wait_for(ALL_AT_THE_GATE).await;
    proxy.hold();
    deployment.execute(OPEN_GATE).await;
    deployment.execute("DELETE FROM audits").await;

    let _second = deployment.start_replica(second);
    let body = transfer(2, 1, 2, 70);
    eventually_resolves("a transfer", MINUTE, async || {
        status(second, POST, &body).await == Some(200)
    })
    .await;
    deployment.wait_for(OUTBOX_IS_EMPTY).await;
    deployment.wait_for("SELECT total FROM audits").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn backlog_is_sent_in_one_transaction_per_receipt() {
    const RECORD_TRANSACTIONS: &str = "
        CREATE TABLE sent (transaction bigint);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO sent VALUES (txid_current()); RETURN NULL; END';
        CREATE TRIGGER record AFTER DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION record();";
    let deployment = Deployment::new().await;
    let _redis = deployment.start_redis();
    let port = free_port();
    let _replica = deployment.start_replica(port);
    until_ready(port).await;

    deployment.execute(RECORD_TRANSACTIONS).await;
    deployment.execute("INSERT INTO outbox SELECT generate_series(1, 100)").await;
    deployment.wait_for(OUTBOX_IS_EMPTY).await;
    assert_eq!(deployment.column("SELECT count(DISTINCT transaction) FROM sent").await, [100]);
}
