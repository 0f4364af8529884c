//! `quorumlock fleet admit`: ends a long quarantine early.

use std::time::Duration;

use quorumlock::internal::AdmitError;

use super::reset::confirm;
use crate::{
    args::Admit,
    duration,
    exit::End,
    output::{
        failure::{Failure, note},
        show::write,
    },
    settings::servers::Fleet,
};

/// The library never waits out a shorter TTL.
const MIN_TTL: Duration = Duration::from_secs(10);

/// Lowers the nodes' recorded TTL to `admit.ttl`, and admits them once locks with that TTL have
/// expired. The operator must confirm that no lock has a longer TTL, or pass `--yes`.
pub(crate) async fn admit(fleet: &Fleet, admit: Admit) -> Result<End, Failure> {
    let ttl = admit.ttl.max(MIN_TTL);
    let plan = fleet.builder()?.ttl(ttl).prepare_admit().await.map_err(|error| failure(&error))?;
    for (node, cause) in plan.unreachable() {
        note(&format!(
            "skipping {node} ({cause}); if it returns with a long quarantine or its old data, run this command again"
        ));
    }

    let shown = duration::format(ttl);
    if !admit.yes && !confirm(&format!("no client holds a lock with a TTL above {shown}"))? {
        return Ok(End::Exited(1));
    }

    if !plan.wait().is_zero() {
        note(&format!("waiting {:.1?} for lost locks to expire", plan.wait()));
    }
    plan.apply().await.map_err(|error| failure(&error))?;
    write(format!("the nodes were admitted, and their recorded TTL is now at most {shown}\n"));

    if fleet.is_redis() {
        note(
            "on Redis servers that persist only snapshots, run BGSAVE now, or a crash restores the long TTL",
        );
    }
    if fleet.max_ttl.is_some_and(|max_ttl| max_ttl > ttl) {
        note("max_ttl still lengthens the next quarantine; lower it here and in every program");
    }
    Ok(End::Exited(0))
}

fn failure(error: &AdmitError) -> Failure {
    let (end, advice) = match error {
        AdmitError::Config(_) | AdmitError::Unsupported { .. } | AdmitError::NoFleet => {
            (End::Usage, "")
        }
        AdmitError::Held { lock: Some(_), .. } => {
            (End::IN_USE, ", then `quorumlock free` it; or pass its TTL with --ttl")
        }
        AdmitError::Held { .. } => (End::IN_USE, ", or pass its TTL with --ttl"),
        AdmitError::Node { .. } | AdmitError::TtlInUse { .. } | AdmitError::Changed { .. } | _ => {
            (End::NoQuorum, "")
        }
    };
    Failure::new(end, &format!("cannot admit the nodes: {error}{advice}"))
}
