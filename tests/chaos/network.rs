//! The faults of the proxies between the clients and the nodes.
//!
//! Clients must agree on the nodes' names, so each server has one proxy for all of them.

use std::time::Duration;

use quorumlock::conformance::chaos::{Effect, Layer, Stage};

use crate::support::Proxy;

/// In each direction.
const LONGEST_DELAY_MS: u64 = 150;

const NAMES: [&str; 7] = [
    "partition",
    "refused connections",
    "reset connections",
    "silent connections",
    "lost replies",
    "late requests",
    "slow network",
];

pub(crate) fn faults() -> impl Iterator<Item = (&'static str, Layer)> {
    NAMES.into_iter().map(|name| (name, Layer::Network))
}

/// Injects one of [`faults`] into the proxies of `nodes`.
pub(crate) async fn inject(name: &str, stage: &Stage<'_>, nodes: &[usize], proxies: &[&Proxy]) {
    inject_with(name, stage, nodes, proxies, &[Effect::Latency]).await;
}

/// Like [`inject`], on Redis, whose clients take the longest delay for an overload.
pub(crate) async fn inject_into_redis(
    name: &str,
    stage: &Stage<'_>,
    nodes: &[usize],
    proxies: &[&Proxy],
) {
    inject_with(name, stage, nodes, proxies, &[Effect::Latency, Effect::LateReplies]).await;
}

async fn inject_with(
    name: &str,
    stage: &Stage<'_>,
    nodes: &[usize],
    proxies: &[&Proxy],
    effects_of_longest_delay: &[Effect],
) {
    let delay_ms = stage.dice.pick(&[20, 60, LONGEST_DELAY_MS]);
    let each = |action: &dyn Fn(&Proxy)| proxies.iter().for_each(|proxy| action(proxy));
    let effects: &[Effect] = match name {
        "slow network" if delay_ms == LONGEST_DELAY_MS => effects_of_longest_delay,
        "slow network" => &[Effect::Latency],
        "late requests" => &[Effect::Stall, Effect::Reordering],
        _ => &[Effect::Stall],
    };
    let _fault = stage.begin(nodes, effects);
    match name {
        "partition" => each(&Proxy::hold),
        "refused connections" => each(&Proxy::cut),
        "reset connections" => return each(&Proxy::cut_once),
        "silent connections" => each(&Proxy::stall_existing),
        "lost replies" => each(&Proxy::drop_replies),
        "late requests" => each(&Proxy::hold_requests),
        "slow network" => each(&|proxy| proxy.delay(Duration::from_millis(delay_ms))),
        _ => panic!("no fault is named {name}"),
    }
    if name == "late requests" {
        // The clients reconnect, and the requests on their old connections arrive afterwards.
        tokio::time::sleep(stage.duration.min(Duration::from_millis(500))).await;
        each(&Proxy::orphan);
        each(&Proxy::pass);
    }
    stage.wait().await;
    match name {
        // A connection that has lost bytes must not be used again.
        "silent connections" | "lost replies" => each(&Proxy::cut_and_pass),
        "late requests" => each(&Proxy::release_orphans),
        _ => each(&Proxy::pass),
    }
}
