//! `quorumlock status` and `quorumlock doctor`: report server health and suggest fixes.

use quorumlock::{Locker, NodeState, NodeStatus};
use serde_json::{Value, json};

use crate::{
    args::Format,
    failure::Failure,
    limits::End,
    servers::Fleet,
    show::{printable, show, write},
};

/// Fails if too few servers vote.
pub(crate) async fn status(fleet: &Fleet, format: Format) -> Result<End, Failure> {
    let locker: Locker = fleet.connect_settled().await?;
    let (nodes, can_lock): (Vec<NodeStatus>, bool) = (locker.nodes(), locker.is_ready());
    let nodes = nodes.iter().map(|node| {
        let votes = node.state == NodeState::Voting;
        json!({ "node": node.node.as_str(), "votes": votes, "state": node.state.to_string() })
    });
    let all = json!({ "can_lock": can_lock, "nodes": nodes.collect::<Value>() });
    show(format.json, &all, "/nodes", &["node", "state"]);
    Ok(if can_lock { End::Exited(0) } else { End::NoQuorum })
}

pub(crate) async fn doctor(fleet: &Fleet, format: Format) -> Result<End, Failure> {
    let (diagnoses, locker) = tokio::join!(fleet.diagnose(), fleet.connect_settled());
    let states: Result<Vec<NodeStatus>, Failure> = locker.map(|locker| locker.nodes());
    let (mut rows, mut advice, mut is_healthy) = (Vec::new(), String::new(), states.is_ok());
    for (index, node) in diagnoses.into_iter().enumerate() {
        advice.extend(
            node.problems
                .iter()
                .map(|problem| format!("{}: {}\n", node.address, printable(problem))),
        );
        let state: Option<&NodeState> =
            states.as_ref().ok().and_then(|states| Some(&states.get(index)?.state));
        let votes: bool = state == Some(&NodeState::Voting);
        is_healthy &= votes && node.problems.is_empty();
        let offset_ms: u128 = node.clock_offset.unwrap_or_default().as_millis();
        rows.push(json!({
            "node": node.address,
            "version": node.version,
            "policy": node.eviction_policy.unwrap_or_default(),
            "appendonly": node.append_only == Some(true),
            "lacks_rights": node.missing_permissions.join(" "),
            "clock_off_ms": u64::try_from(offset_ms).unwrap_or(u64::MAX),
            "to_do": node.problems,
            "votes": votes,
            "state": state.map_or("unknown".to_owned(), ToString::to_string),
        }));
    }
    let refusal = states.err().map(|failure| failure.why);
    let all = json!({ "is_well": is_healthy, "refusal": refusal, "nodes": rows });
    show(format.json, &all, "/nodes", &["node", "version", "policy", "appendonly", "state"]);
    if !format.json {
        let refusal = refusal.map_or(String::new(), |why| format!("cannot acquire locks: {why}\n"));
        write(format!(
            "\n{advice}{refusal}{}",
            if is_healthy { "no problems found\n" } else { "" }
        ));
    }
    Ok(End::Exited(u8::from(!is_healthy)))
}
