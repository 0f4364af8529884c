//! `quorumlock status` and `quorumlock doctor`: report server health and suggest fixes.

use std::time::Duration;

use quorumlock::{Diagnosis, Locker, NodeState, NodeStatus, RecordCopying};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    args::Format,
    exit::End,
    output::{
        failure::Failure,
        show::{printable, show, write},
    },
    settings::servers::Fleet,
};

/// How long to wait for a node whose state is not known yet.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same limit for a second client, once the first has waited for slow nodes.
const OBSERVER_TIMEOUT: Duration = Duration::from_millis(500);
/// A server can pass every check and still fail writes, for example when its disk is full.
const WRITES_NOT_CHECKED: &str = "not checked: whether writes succeed, because doctor stores nothing; run `quorumlock verify` to test them";

/// The nodes, as a new client finds them.
struct Survey {
    nodes: Vec<NodeStatus>,
    /// Whether the client could lock any name, or why it failed to connect.
    can_lock: Result<bool, Failure>,
}

/// Prints the state of each node and of the job records. Fails if too few servers vote.
pub(crate) async fn status(fleet: &Fleet, format: Format) -> Result<End, Failure> {
    // The observer is a second client, which reports the nodes' states even if connecting fails.
    let observer = fleet.observe();
    let survey = survey(fleet, observer.as_ref()).await;
    if !survey.nodes.is_empty() {
        print_status(&survey, observer.as_ref(), format).await;
    }

    let can_lock = survey.can_lock?;
    Ok(if can_lock { End::Exited(0) } else { End::NoQuorum })
}

/// Prints the surveyed nodes, and the state of the job records that `observer` reads.
async fn print_status(survey: &Survey, observer: Option<&Locker>, format: Format) {
    let can_lock = matches!(survey.can_lock, Ok(true));
    let rows = survey.nodes.iter().map(|node| {
        let votes = node.state == NodeState::Voting;
        json!({ "node": node.node.as_str(), "votes": votes, "state": node.state.to_string() })
    });
    let refusal = survey.can_lock.as_ref().err().map(|failure| &failure.why);
    // Whether the job records have been copied to all nodes, as a JSON keyword and as text.
    let (records, explanation) = job_records(observer).await.unzip();
    let all = json!({
        "can_lock": can_lock,
        "refusal": refusal,
        "job_records": records,
        "nodes": rows.collect::<Value>(),
    });

    // Print everything as JSON, or only the nodes as a table.
    show(format.json, &all, "/nodes", &["node", "state"]);
    if !format.json
        && let Some(explanation) = explanation
    {
        write(format!("\njob records: {explanation}\n"));
    }
}

/// Returns the JSON value and the text for the copying of job records, if the backend copies them.
async fn job_records(observer: Option<&Locker>) -> Option<(&'static str, &'static str)> {
    let observer = observer?;
    timeout(OBSERVER_TIMEOUT, settled(observer)).await.ok();
    Some(match observer.record_copying().await.ok()? {
        RecordCopying::NotNeeded => return None,
        RecordCopying::Done => ("copied", "copied to all nodes"),
        RecordCopying::Denied => ("denied", "not copied: grant the clients the +scan permission"),
        RecordCopying::Pending | _ => (
            "pending",
            "not yet copied to all nodes; keep a client connected, and do not restart another node",
        ),
    })
}

/// Connects a client. If that fails, the states of the nodes are the observer's.
async fn survey(fleet: &Fleet, observer: Option<&Locker>) -> Survey {
    match (fleet.connect().await, observer) {
        (Ok(locker), _) => {
            let nodes = settled(&locker).await;
            Survey { nodes, can_lock: Ok(locker.shards().iter().all(Locker::is_ready)) }
        }
        (Err(failure), Some(observer)) => {
            Survey { nodes: settled(observer).await, can_lock: Err(failure) }
        }
        (Err(failure), None) => Survey { nodes: Vec::new(), can_lock: Err(failure) },
    }
}

/// Returns the nodes once none is in a transient state, or after a timeout.
async fn settled(locker: &Locker) -> Vec<NodeStatus> {
    let mut events = locker.node_events();
    let wait = async {
        while locker.nodes().iter().any(is_transient) {
            if events.next().await.is_none() {
                break;
            }
        }
    };
    timeout(SETTLE_TIMEOUT, wait).await.ok();
    locker.nodes()
}

fn is_transient(node: &NodeStatus) -> bool {
    matches!(node.state, NodeState::Connecting | NodeState::Joining | NodeState::CatchingUp)
}

/// Prints each server's diagnosis, followed by advice. Exits with 1 unless locks can be acquired
/// and every node votes and has no problem. Warnings do not affect the exit code.
pub(crate) async fn doctor(fleet: &Fleet, format: Format) -> Result<End, Failure> {
    // Two checks run concurrently. The observer, a separate client, diagnoses each server. The survey
    // connects as a new client, and finds each node's state and whether locks can be acquired.
    let observer = fleet.observe();
    let diagnose = async { Some(observer.as_ref()?.diagnose().await) };
    let (diagnoses, survey) = tokio::join!(diagnose, survey(fleet, observer.as_ref()));
    let diagnoses = diagnoses.unwrap_or_default();
    let can_lock = matches!(survey.can_lock, Ok(true));
    let refusal = survey.can_lock.err().map(|failure| failure.why);

    let mut rows = Vec::new();
    let mut advice = Vec::new();
    let mut is_healthy = can_lock;
    for (node, NodeStatus { state, .. }) in diagnoses.iter().zip(&survey.nodes) {
        advice.extend(problems_and_warnings(node));
        is_healthy &= *state == NodeState::Voting && node.problems.is_empty();
        rows.push(row(node, state, format.json));
    }

    if let Some(why) = &refusal {
        advice.push(format!("cannot acquire locks: {why}"));
    }
    if is_healthy {
        if !fleet.is_redis() {
            advice.push(WRITES_NOT_CHECKED.to_owned());
        }
        let warnings = diagnoses.iter().map(|node| node.warnings.len()).sum();
        advice.push(conclusion(warnings));
    }

    let all =
        json!({ "is_well": is_healthy, "can_lock": can_lock, "refusal": refusal, "nodes": rows });
    // Print everything as JSON, or the nodes as a table that is followed by the advice.
    show(format.json, &all, "/nodes", &non_empty_columns(&rows));
    if !format.json {
        write("\n");
        for line in advice {
            write(printable(&line) + "\n");
        }
    }
    Ok(End::Exited(u8::from(!is_healthy)))
}

/// Returns a line for each problem and each warning, prefixed with the server's address.
fn problems_and_warnings(node: &Diagnosis) -> impl Iterator<Item = String> {
    let server = node.master.as_ref().unwrap_or(&node.address);
    let problems = node.problems.iter().map(move |problem| format!("{server}: {problem}"));
    let warnings = node.warnings.iter().map(move |warning| format!("{server}: warning: {warning}"));
    problems.chain(warnings)
}

fn non_empty_columns(rows: &[Value]) -> Vec<&'static str> {
    let mut columns = vec!["node", "master", "version", "policy", "appendonly", "state"];
    columns.retain(|column| {
        rows.iter().filter_map(|row| row.get(column)).any(|cell| !cell.is_null() && cell != "")
    });
    columns
}

fn conclusion(warnings: usize) -> String {
    match warnings {
        0 => "no problems found".to_owned(),
        1 => "1 warning; otherwise no problems found".to_owned(),
        _ => format!("{warnings} warnings; otherwise no problems found"),
    }
}

fn row(node: &Diagnosis, state: &NodeState, as_json: bool) -> Value {
    let offset_ms = node.clock_offset.unwrap_or_default().as_millis();
    let append_only = match node.append_only {
        // Consumers of the JSON expect a boolean for an unreachable node.
        None if as_json && node.version.is_none() => Some(false),
        reported => reported,
    };

    json!({
        "node": node.address,
        "master": node.master,
        "version": node.version,
        "policy": node.eviction_policy.as_deref().unwrap_or_default(),
        "appendonly": append_only,
        "lacks_rights": node.missing_permissions.join(" "),
        "clock_off_ms": u64::try_from(offset_ms).unwrap_or(u64::MAX),
        "to_do": node.problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "warnings": node.warnings,
        "votes": *state == NodeState::Voting,
        "state": state.to_string(),
    })
}
