//! URLs that belong to separate clusters are refused.

use std::assert_matches;

use quorumlock::NodeState;
use tokio::time::timeout;

use super::{mock::Mock, *};
use crate::support::eventually;

const REFUSAL: &str = "belong to different etcd clusters";

#[tokio::test(flavor = "multi_thread")]
async fn connect_refuses_two_clusters() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    // The first member then counts as connected before the conflict is known.
    let slow = Proxy::start(b.port(0));
    slow.delay(MS(20));
    let urls = format!("{},etcd://{}", url_list(&a), slow.addr());
    // A member that is slow to reply is not compared. A single refusal proves little, because the
    // replies can also arrive together, so that neither member counts as connected.
    let refusal = async {
        loop {
            let Err(_) = Locker::open(&urls).await else { continue };
            let Err(_) = Locker::open(&urls).await else { continue };
            if let Err(error) = Locker::open(&urls).await {
                break error;
            }
        }
    };
    let error = timeout(LIMIT, refusal).await.unwrap();
    assert_matches!(error, ConnectError::Unfit { .. }, "{error}");
    assert!(error.to_string().contains(REFUSAL), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lazy_client_compares_clusters_before_its_first_lock() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    let slow = Proxy::start(b.port(0));
    slow.delay(MS(50));
    let urls = format!("{},etcd://{}", url_list(&a), slow.addr());
    // A member that is slow to reply is not compared.
    let refusal = async {
        loop {
            let grants = a.calls(0, "LeaseGrant");
            let locker = Locker::builder().urls(&urls).connect_lazy().unwrap();
            // A client that is ready no longer waits for its startup.
            let mut events = locker.node_events();
            while events.next().await.is_some_and(|node| node.state == NodeState::Connecting) {}
            let result = locker.try_acquire("r").await;
            let is_refused = result.is_err_and(|error| error.to_string().contains(REFUSAL));
            if is_refused && a.calls(0, "LeaseGrant") == grants {
                break locker;
            }
        }
    };
    let locker = timeout(LIMIT, refusal).await.unwrap();
    let diagnoses = locker.diagnose().await;
    let mut problems = diagnoses.iter().flat_map(|diagnosis| &diagnosis.problems);
    assert!(problems.any(|problem| problem.contains(REFUSAL)), "{diagnoses:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_member_of_another_cluster_stops_locking_until_it_is_replaced() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    let late = Mock::start(&a).await;
    late.refuse("Range", 14, "unavailable");
    let locker = open([a.urls().remove(0), late.url()]).await.unwrap();
    let guard = locker.with_options(ttl(5_000)).acquire("r").await.unwrap();
    late.divert("Range", &b);
    let is_refused =
        |index: usize| matches!(locker.nodes()[index].state, NodeState::Refused { .. });
    eventually("both members to be refused", LIMIT, || is_refused(0) && is_refused(1));
    assert!(!locker.is_ready());

    // An outage of one cluster does not make the other one the right choice.
    late.refuse("Range", 14, "unavailable");
    timeout(LIMIT, guard.lost()).await.unwrap();
    eventually("the outage to be detected", LIMIT, || !is_refused(1));
    let error = locker.try_acquire("other").await.unwrap_err();
    assert!(error.to_string().contains(REFUSAL), "{error}");

    late.pass("Range");
    eventually("the client to recover", LIMIT, || locker.is_ready());
    locker.acquire("other").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn first_reply_from_another_cluster_is_discarded() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    let (first, second) = (Mock::start(&a).await, Mock::start(&b).await);
    second.refuse("Range", 14, "unavailable");
    let locker = open([first.url(), second.url()]).await.unwrap();
    let _guard = locker.acquire("r").await.unwrap();
    first.refuse("Txn", 14, "unavailable");
    let error = locker.holder("r").await.unwrap_err();
    assert!(error.to_string().contains(REFUSAL), "{error}");
}

fn is_refused(locker: &Locker) -> bool {
    locker.nodes().iter().all(|node| matches!(node.state, NodeState::Refused { .. }))
}

fn lazy_client(urls: &[String], is_inspecting: bool) -> Locker {
    let builder = Locker::builder().urls(&urls.join(",").replace("http", "etcd"));
    if is_inspecting { builder.inspect_only() } else { builder }.connect_lazy().unwrap()
}

async fn problems(locker: &Locker) -> String {
    locker.diagnose().await.into_iter().flat_map(|diagnosis| diagnosis.problems).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_servers_with_one_id_are_refused_until_one_is_replaced() {
    let (a, b) = (default_server(), default_server());
    let second = Mock::start(&b).await;
    let locker = lazy_client(&[a.urls().remove(0), second.url()], false);
    eventually("both servers to be refused", LIMIT, || is_refused(&locker));
    let error = locker.try_acquire("r").await.unwrap_err();
    assert!(error.to_string().contains("same ID, but separate data"), "{error}");
    second.divert_all(&a);
    eventually("the client to recover", LIMIT, || locker.is_ready());
}

#[tokio::test(flavor = "multi_thread")]
async fn inspection_detects_separate_servers_with_one_id_without_a_lease() {
    let (a, b) = (default_server(), default_server());
    let locker = lazy_client(&[a.urls(), b.urls()].concat(), true);
    // A member that is slow to reply is not compared.
    let refusal = async { while !problems(&locker).await.contains(REFUSAL) {} };
    timeout(LIMIT, refusal).await.unwrap();
    observer(&a).await.put("other", "", None).await.unwrap();
    eventually("both servers to be refused", LIMIT, || is_refused(&locker));
    assert_eq!([a.calls(0, "LeaseGrant"), b.calls(0, "LeaseGrant")], [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_addresses_of_one_member_are_accepted() {
    let etcds = Etcds::start(1);
    let alias = Mock::start(&etcds).await;
    let locker = lazy_client(&[etcds.urls().remove(0), alias.url()], false);
    let is_voting = || locker.nodes().iter().all(|node| node.state == NodeState::Voting);
    eventually("both addresses to vote", LIMIT, is_voting);
    let _guard = locker.acquire("r").await.unwrap();
    assert_eq!(problems(&locker).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilt_cluster_is_used_once_the_remaining_member_is_down() {
    let (old, new) = (Etcds::start(1), Etcds::start(1));
    let (first, second) = (Mock::start(&old).await, Mock::start(&old).await);
    let locker = lazy_client(&[first.url(), second.url()], false);
    let is_voting = || locker.nodes().iter().all(|node| node.state == NodeState::Voting);
    eventually("both members to vote", LIMIT, is_voting);
    for method in ["Range", "Txn", "DeleteRange", "LeaseGrant", "LeaseKeepAlive", "LeaseRevoke"] {
        second.refuse(method, 14, "unavailable");
    }
    first.divert_all(&new);
    let recovery = async {
        while locker.try_acquire("r").await.is_err() {
            sleep(MS(100)).await;
        }
    };
    timeout(LIMIT, recovery).await.unwrap();
    second.pass("Range");
    eventually("the old cluster to be detected", LIMIT, || is_refused(&locker));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_moves_to_another_cluster_is_not_followed() {
    let (old, new) = (Etcds::start(1), Etcds::start(1));
    let (first, second) = (Mock::start(&old).await, Mock::start(&old).await);
    let locker = lazy_client(&[first.url(), second.url()], false);
    let is_voting = || locker.nodes().iter().all(|node| node.state == NodeState::Voting);
    eventually("both members to vote", LIMIT, is_voting);
    first.divert_all(&new);
    second.refuse("Txn", 14, "unavailable");
    let error = locker.holder("r").await.unwrap_err();
    assert!(error.to_string().contains(REFUSAL), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_votes_once_another_is_refused() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    let late = Mock::start(&b).await;
    late.refuse("Range", 14, "unavailable");
    let locker = lazy_client(&[a.urls().remove(0), late.url()], true);
    let state = |index: usize| locker.nodes()[index].state.clone();
    eventually("the first member to vote", LIMIT, || state(0) == NodeState::Voting);

    late.pass("Range");
    eventually("a refusal", LIMIT, || matches!(state(1), NodeState::Refused { .. }));
    assert_ne!(state(0), NodeState::Voting);
}
