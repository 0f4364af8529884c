//! Admission markers, inspection and script loading.

use std::{assert_matches, time::Duration};

use quorumlock::{
    Answer, NodeFailure, OwnerId,
    internal::{ExpectedMarker, FleetKeys, InspectionScope, MarkState, Operation, Server},
};

use super::{
    KEY, LONG, LONGER, MARKER, SOMEONE, SOON, World, acquire, assert_not_admitted, connect, extend,
    ms, release, send,
};
use crate::admit::{marker, within};

const PREFIX: &str = "test:";
const SCOPE: InspectionScope = InspectionScope { durability: false, scripts: false };

pub async fn grant_requires_admission(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    let none = ExpectedMarker::none(&FleetKeys::with_prefix(PREFIX));
    let asked = link.link.call(&acquire(owner, LONG), &none);
    assert_not_admitted(&within(SOON, asked).await);
    assert_eq!(world.get(KEY), None);
}

pub async fn a_node_that_lost_its_marker_grants_nothing_more(world: &impl World) {
    let (mut link, owner) = (connect(world).await, OwnerId::random());
    world.delete(MARKER);
    assert_not_admitted(&send(&link, acquire(owner, LONG)).await);
    world.set(MARKER, SOMEONE, None);
    assert_not_admitted(&send(&link, acquire(owner, LONG)).await);
    world.delete(MARKER);
    assert_eq!(world.get(KEY), None);
    link.admit_again().await;
    assert_eq!(send(&link, acquire(owner, LONG)).await, Ok(Answer::Done));
}

pub async fn stale_marker_id_is_rejected(world: &impl World) {
    let (old, mut new) = (connect(world).await, connect(world).await);
    new.admit_again().await;
    assert_not_admitted(&send(&old, acquire(OwnerId::random(), LONG)).await);
    assert_eq!(send(&new, acquire(OwnerId::random(), LONG)).await, Ok(Answer::Done));
}

pub async fn quarantined_node_rejects_a_matching_marker_id(world: &impl World) {
    let link = connect(world).await;
    let admitted = world.get(MARKER).expect("a marker");
    world.set(MARKER, &admitted.replace("state: admitted", "state: waiting"), None);
    assert_not_admitted(&send(&link, acquire(OwnerId::random(), LONG)).await);
}

pub async fn extend_and_release_need_no_admission(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, acquire(owner, LONG)).await, Ok(Answer::Done));
    world.delete(MARKER);
    assert_eq!(send(&link, extend(owner, LONGER)).await, Ok(Answer::Done));
    assert_eq!(send(&link, release(owner)).await, Ok(Answer::Done));
}

pub async fn marker_write_is_a_compare_and_swap(world: &impl World) {
    let link = world.node().connect(&[]).await.expect("a connection");
    let at = FleetKeys::with_prefix(PREFIX);
    let inspection = link.inspect(&at, SCOPE, SOON).await.expect("a reply");
    assert_eq!(inspection.marker, None);
    let first = marker(&inspection.run_id, MarkState::Waiting);
    let seen = Some("another".to_owned());
    assert_eq!(link.mark(&at, seen, first.clone(), SOON).await, Ok(false));
    assert_eq!(link.mark(&at, None, first.clone(), SOON).await, Ok(true));
    assert_eq!(world.get(MARKER), Some(first.to_string()));
    // The marker ID matches, but the rest of the marker does not.
    let mut raised = first.clone();
    raised.max_ttl_ms = 77;
    let seen = Some(raised.to_string());
    assert_eq!(link.mark(&at, seen, raised, SOON).await, Ok(false));
    let second = marker(&inspection.run_id, MarkState::Waiting);
    assert_eq!(link.mark(&at, None, second.clone(), SOON).await, Ok(false));
    assert_eq!(link.mark(&at, Some(first.to_string()), second.clone(), SOON).await, Ok(true));
    let inspection = link.inspect(&at, SCOPE, SOON).await.expect("a reply");
    assert_eq!(inspection.marker, Some(second.to_string()));
    assert_eq!(world.pttl(MARKER), -1, "a marker does not expire");
}

pub async fn quarantine_progress_is_stored_per_marker(world: &impl World) {
    let link = world.node().connect(&[]).await.expect("a connection");
    let at = FleetKeys::with_prefix(PREFIX);
    let run_id = link.id().run_id.clone();
    let waiting = marker(&run_id, MarkState::Waiting);
    assert_eq!(link.mark(&at, None, waiting.clone(), SOON).await, Ok(true));
    let kept = format!("{} {run_id} 4321", waiting.id);
    let keep = Operation::Remember { key: at.waited.clone(), text: kept, ttl_ms: ms(LONG) };
    assert_eq!(link.call(&keep, &ExpectedMarker::none(&at)).await, Ok(Answer::Done));
    let waited = async || link.inspect(&at, SCOPE, SOON).await.expect("a reply").waited;
    assert_eq!(waited().await, Duration::from_millis(4_321));
    let other = marker(&run_id, MarkState::Waiting);
    let seen = Some(waiting.to_string());
    assert_eq!(link.mark(&at, seen, other, SOON).await, Ok(true));
    assert_eq!(waited().await, Duration::ZERO, "the record belongs to another quarantine");
    assert!(world.pttl("test:waited") > 0, "the record expires");
}

pub async fn flushed_scripts_fail_until_inspection_reloads_them(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    let admission = world.get(MARKER);
    for step in [acquire(owner, LONG), extend(owner, LONGER), release(owner)] {
        world.flush_scripts();
        let before = world.get(KEY);
        assert_eq!(send(&link, step.clone()).await, Err(NodeFailure::NoScript), "{step:?}");
        assert_eq!(world.get(KEY), before, "{step:?}");
        link.load_scripts().await;
        assert_eq!(send(&link, step.clone()).await, Ok(Answer::Done), "{step:?}");
    }
    assert_eq!(world.get(KEY), None);
    assert_eq!(world.get(MARKER), admission, "it is the same admission");
}

pub async fn inspection_returns_server_info(world: &impl World) {
    let link = world.node().connect(&[]).await.expect("a connection");
    for durability in [false, true] {
        let scope = InspectionScope { durability, ..SCOPE };
        let inspection =
            link.inspect(&FleetKeys::with_prefix(PREFIX), scope, SOON).await.expect("a reply");
        assert_eq!(inspection.run_id, link.id().run_id);
        assert_matches!(
            inspection.server,
            Server::Redis(6.., _) | Server::Valkey(7.., _),
            "{inspection:?}"
        );
        assert!(
            inspection.is_master
                && !inspection.is_cluster
                && !inspection.is_loading
                && !inspection.is_durable
        );
        assert_eq!((inspection.eviction.as_deref(), inspection.replicas), (Some("noeviction"), 0));
        assert!(inspection.unix_ms.is_some_and(|ms| ms > 1_700_000_000_000), "{inspection:?}");
    }
}
