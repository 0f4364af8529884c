//! A server that refuses `SCRIPT LOAD` while its memory is full, as Valkey 9.2 does.

use std::time::Duration;

use quorumlock::{Locker, NodeState};

use crate::{
    hosted::common::{kill_connections, lock_and_release, single},
    support::{
        Server,
        client::start_fleet,
        eventually,
        provider::{Provider, Quirk},
        timing::LIMIT,
    },
};

const REFUSES_LOADS: [Quirk; 1] = [Quirk::OutOfMemory("SCRIPT")];
const POLICIES: [&str; 2] = ["noeviction", "volatile-lru"];
const TTL: Duration = Duration::from_mins(1);

fn start(policy: &str) -> (Server, Provider) {
    let server = Server::with_args(&["--maxmemory", "100mb", "--maxmemory-policy", policy]);
    let provider = Provider::start(&server, &[]);
    (server, provider)
}

async fn connect(provider: &Provider) -> Locker {
    single(provider.url()).ttl(TTL).max_ttl(TTL).node_timeout(TTL / 6).connect().await.unwrap()
}

fn is_full(client: &Locker) -> bool {
    matches!(&client.nodes()[0].state, NodeState::Unwritable { why } if why.contains("OOM"))
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_that_reconnects_to_a_full_server_keeps_its_lock() {
    for policy in POLICIES {
        let (server, provider) = start(policy);
        let client = connect(&provider).await;
        let mut guard = client.acquire("r").await.unwrap();
        let lock_script = format!("EVAL -- {}", server.run_id()).to_uppercase();
        assert!(!provider.has_received(&lock_script));

        provider.set_quirks(&REFUSES_LOADS);
        server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
        server.ok(&["SCRIPT", "FLUSH"]);
        kill_connections(&server);
        eventually("the reconnection", LIMIT, || is_full(&client));
        guard.extend(TTL).await.unwrap();
        assert!(provider.has_received(&lock_script));

        let operator = single(provider.url()).inspect_only().connect().await.unwrap();
        assert!(is_full(&operator), "{:?}", operator.nodes());
        assert_eq!(operator.holders().await.unwrap().len(), 1);
        guard.release().await.unwrap();

        provider.set_quirks(&[]);
        server.ok(&["CONFIG", "SET", "maxmemory", "100mb"]);
        eventually("the recovery", LIMIT, || client.is_ready());
        lock_and_release(&client).await;
    }
}

// The server behind the proxy is not full, so it would accept any write.
#[tokio::test(flavor = "multi_thread")]
async fn scripts_write_nothing_without_keys() {
    for policy in POLICIES {
        let (server, provider) = start(policy);
        connect(&provider).await.shutdown().await;
        server.ok(&["SCRIPT", "FLUSH"]);
        let writes = || server.info("persistence")["rdb_changes_since_last_save"].clone();
        let before = writes();

        provider.set_quirks(&REFUSES_LOADS);
        let client = connect(&provider).await;
        assert!(client.is_ready(), "{:?}", client.nodes());
        // Redis 6 can only check the permissions for the mirror by writing a field.
        if server.is_at_least(7) {
            assert_eq!(writes(), before, "{policy}");
        }
        lock_and_release(&client).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_and_flush_of_a_full_server_cause_a_quarantine() {
    let faults: [fn(&Server); 2] = [Server::restart, |server| server.ok(&["FLUSHALL"])];
    for fault in faults {
        let (server, provider) = start("noeviction");
        provider.set_quirks(&REFUSES_LOADS);
        let builder = Locker::builder().urls(&provider.url()).ttl(TTL).max_ttl(TTL);
        start_fleet(&provider.url());
        let client = builder.connect_timeout(LIMIT).connect().await.unwrap();
        lock_and_release(&client).await;

        fault(&server);
        assert!(client.try_acquire("r").await.unwrap_err().is_no_quorum());
        eventually("the quarantine", LIMIT, || {
            matches!(client.nodes()[0].state, NodeState::Quarantined { until: Some(_), .. })
        });
    }
}
