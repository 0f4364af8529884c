//! Runs `examples/web_service.rs` as real processes.

mod harness;
mod lost_replies;
mod sigterm;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures::future::join_all;
use rustix::process::Signal;
use tokio::{io::AsyncWriteExt, time::sleep};

use self::harness::{Deployment, POLL, receive, send, status, until_ready};
use crate::support::{futures::eventually_resolves, process::free_port, timing::MINUTE};

const POST: &str = "POST /transfers";
const BALANCES: &str = "SELECT balance FROM accounts ORDER BY id";
/// The balances that the recorded transfers should have produced.
const EXPECTED_BALANCES: &str = "SELECT 1000 + (
        SELECT sum(amount * ((payee = a.id)::int - (payer = a.id)::int)) FROM transfers
    )::bigint FROM accounts a ORDER BY id";

const CLOSE_GATE: &str = "SELECT pg_advisory_lock(2)";
const OPEN_GATE: &str = "SELECT pg_advisory_unlock(2)";
const PORT_AT_GATE: &str =
    "SELECT application_name::bigint FROM pg_stat_activity WHERE wait_event = 'advisory'";

/// Returns SQL that makes transfers block while the gate is closed: before their commit if `timing`
/// is `IMMEDIATE`, or during it if `timing` is `DEFERRED`.
fn gate(timing: &str) -> String {
    format!(
        "CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(2); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON transfers INITIALLY {timing}
            FOR EACH ROW EXECUTE FUNCTION gate();"
    )
}

fn transfer(id: i64, from: i64, to: i64, amount: i64) -> String {
    serde_json::json!({ "id": id, "from": from, "to": to, "amount": amount }).to_string()
}

#[derive(Default)]
struct Load {
    next_id: Cell<i64>,
    /// The port and ID of each successful transfer.
    acknowledged: RefCell<Vec<(u16, i64)>>,
}

impl Load {
    async fn run(&self, port: u16) {
        loop {
            let id = self.next_id.replace(self.next_id.get() + 1);
            let body = transfer(id, id % 3 + 1, (id + 1) % 3 + 1, id % 7 + 1);
            match status(port, POST, &body).await {
                Some(200) => self.acknowledged.borrow_mut().push((port, id)),
                None | Some(422 | 503) => sleep(POLL).await,
                Some(other) => panic!("status {other} for {body}"),
            }
        }
    }

    async fn wait_for_progress(&self, ports: impl IntoIterator<Item = u16>) {
        let start = self.acknowledged.borrow().len();
        for port in ports {
            let count =
                || self.acknowledged.borrow()[start..].iter().filter(|(by, _)| *by == port).count();
            eventually_resolves("successful transfers", MINUTE, async || count() >= 10).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn balances_add_up_when_replicas_are_killed_and_paused() {
    const BLOCKED_SUCCESSOR: &str =
        "SELECT pid::bigint FROM pg_stat_activity WHERE wait_event = 'transactionid'";
    let deployment = Deployment::new().await;
    let _redis = deployment.start_redis();
    let ports = [free_port(), free_port(), free_port()];
    let mut replicas = ports.map(|port| deployment.start_replica(port));
    join_all(ports.map(until_ready)).await;

    let load = Load::default();
    let faults = async {
        for (signal, timing) in
            [(Signal::KILL, "DEFERRED"), (Signal::STOP, "DEFERRED"), (Signal::STOP, "IMMEDIATE")]
        {
            // Stop the holder inside its transaction, and keep that transaction open until the
            // next holder runs into it. Only the fence keeps that holder from reading old balances.
            deployment.execute(&gate(timing)).await;
            deployment.execute(CLOSE_GATE).await;
            let holder: u16 = deployment.wait_for(PORT_AT_GATE).await.try_into().unwrap();
            let index = ports.iter().position(|port| *port == holder).unwrap();
            replicas[index].signal(signal);
            deployment.wait_for(BLOCKED_SUCCESSOR).await;
            deployment.execute(OPEN_GATE).await;
            load.wait_for_progress(ports.into_iter().filter(|port| *port != holder)).await;

            if signal == Signal::KILL {
                replicas[index] = deployment.start_replica(holder);
            } else {
                replicas[index].signal(Signal::CONT);
            }
            load.wait_for_progress(ports).await;
            deployment.execute("DROP FUNCTION gate CASCADE").await;
        }
    };
    tokio::select! {
        _ = join_all(ports.iter().chain(&ports).map(|port| load.run(*port))) => unreachable!(),
        () = faults => {}
    }
    deployment.wait_for("SELECT total FROM audits").await;
    // The leader task must move to a remaining replica, whichever one was leading.
    for replica in &mut replicas {
        deployment.execute("INSERT INTO outbox VALUES (-1)").await;
        deployment.wait_for("SELECT count(*) FROM outbox HAVING count(*) = 0").await;
        replica.signal(Signal::TERM);
        replica.assert_clean_exit().await;
    }

    assert_eq!(deployment.column(BALANCES).await, deployment.column(EXPECTED_BALANCES).await);
    assert_eq!(deployment.column("SELECT DISTINCT total FROM audits").await, [3000]);
    let recorded: BTreeSet<i64> =
        deployment.column("SELECT id FROM transfers").await.into_iter().collect();
    for (_, id) in load.acknowledged.take() {
        assert!(recorded.contains(&id), "transfer {id} was acknowledged but not recorded");
    }
}

#[tokio::test]
async fn service_starts_before_redis_and_applies_only_valid_transfers() {
    let deployment = Deployment::new().await;
    let port = free_port();
    let _replica = deployment.start_replica(port);
    eventually_resolves("a failing probe", MINUTE, async || {
        status(port, "GET /ready", "").await == Some(503)
    })
    .await;
    let redis = deployment.start_redis();
    until_ready(port).await;

    for (case, body, expected) in [
        ("valid", transfer(1, 1, 2, 70), 200),
        ("retry", transfer(1, 1, 2, 70), 200),
        ("reused ID", transfer(1, 1, 3, 70), 422),
        ("same account", transfer(2, 1, 1, 70), 200),
        ("overdraft", transfer(3, 1, 2, 931), 422),
        ("negative amount", transfer(4, 1, 2, -1), 422),
        ("unknown account", transfer(5, 1, 9, 1), 422),
    ] {
        assert_eq!(status(port, POST, &body).await, Some(expected), "{case}");
    }
    deployment.execute("UPDATE quorumlock_fence SET fence = 9007199254740991").await;
    assert_eq!(status(port, POST, &transfer(6, 1, 2, 1)).await, Some(503), "stale token");

    for (route, expected) in [
        ("GET /balances", r#"{"1":930,"2":1070,"3":1000}"#),
        ("GET /metrics", "quorumlock_acquire_seconds"),
    ] {
        let response = receive(&mut send(port, route, "").await.unwrap()).await;
        assert!(response.contains(expected), "{response}");
    }

    // An outage of the lock servers does not take the replica out of the load balancer.
    drop(redis);
    eventually_resolves("the outage to be noticed", MINUTE, async || {
        let metrics = receive(&mut send(port, "GET /metrics", "").await.unwrap()).await;
        metrics.contains(r#"state="unreachable"} 1"#)
    })
    .await;
    assert_eq!(status(port, "GET /ready", "").await, Some(200));
}

#[tokio::test]
#[ignore = "slow"]
async fn shutdown_finishes_a_transfer_even_if_its_client_has_disconnected() {
    for disconnects in [false, true] {
        let deployment = Deployment::new().await;
        let _redis = deployment.start_redis();
        let port = free_port();
        let mut replica = deployment.start_replica(port);
        until_ready(port).await;
        deployment.execute(&gate("IMMEDIATE")).await;
        deployment.execute(CLOSE_GATE).await;

        let mut client = send(port, POST, &transfer(1, 1, 2, 70)).await.unwrap();
        deployment.wait_for(PORT_AT_GATE).await;
        if disconnects {
            client.shutdown().await.unwrap();
            assert_eq!(receive(&mut client).await, "", "the handler is dropped");
        }
        replica.signal(Signal::TERM);
        eventually_resolves("the listener to close", MINUTE, async || {
            send(port, "GET /ready", "").await.is_err()
        })
        .await;
        deployment.execute(OPEN_GATE).await;

        assert_eq!(receive(&mut client).await.starts_with("HTTP/1.1 200"), !disconnects);
        replica.assert_clean_exit().await;
        assert_eq!(deployment.column(BALANCES).await, [930, 1070, 1000]);
    }
}
