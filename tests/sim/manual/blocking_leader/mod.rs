//! The leader of the Guide's service, with a step that blocks its thread for longer than the TTL.

use std::{cell::RefCell, error::Error, thread, time::Duration};

use quorumlock::{FencedGuard, FencingToken, Locker, store::MemoryStore};
use tokio_util::sync::CancellationToken;

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;
const DRAIN: Duration = Duration::from_secs(25);
const TTL: Duration = Duration::from_millis(300);

thread_local! {
    /// The token of each step.
    static STEPS: RefCell<Vec<FencingToken>> = RefCell::default();
    static STOP: CancellationToken = CancellationToken::new();
}

#[expect(clippy::unused_async, reason = "the Guide awaits it")]
async fn wait_for_events() {}

#[expect(clippy::unused_async, reason = "the Guide awaits it")]
async fn relay_events(token: FencingToken) {
    let is_first = STEPS.with_borrow(Vec::is_empty);
    STEPS.with_borrow_mut(|steps| steps.push(token));
    if is_first { thread::sleep(TTL) } else { STOP.with(CancellationToken::cancel) }
}

include!("guide.rs");

#[test]
fn guide_contains_the_tested_leader() {
    assert!(include_str!("../../../../docs/guide.md").contains(include_str!("guide.rs")));
}

#[tokio::test]
async fn leader_that_returns_after_a_loss_leads_again_until_the_stop() {
    let locker = Locker::builder().store(MemoryStore::new()).ttl(TTL).connect().await.unwrap();
    // The Guide spawns the leader, so its future must be `Send`.
    tokio::spawn(leader(locker, STOP.with(Clone::clone))).await.unwrap().unwrap();

    let steps = STEPS.take();
    assert!(matches!(steps[..], [first, second] if first < second), "{steps:?}");
}
