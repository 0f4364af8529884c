//! `quorumlock fleet reset`: changes the node list.

use std::io::{self, IsTerminal};

use quorumlock::internal::ResetError;

use super::prompt::is_confirmed;
use crate::{
    args::Reset,
    exit::End,
    output::{
        failure::{Failure, note},
        show::write,
    },
    settings::servers::Fleet,
};

/// Moves a deployment to the nodes of `new`, once the operator has confirmed that all clients are
/// stopped. Waits for the old locks to expire, and copies the job records.
///
/// The old nodes come from `--from` or `--from-config`, and default to the new ones.
pub(crate) async fn reset(new: &Fleet, reset: Reset) -> Result<End, Failure> {
    let old = match (&reset.from, &reset.from_config) {
        (Some(urls), _) => new.with_nodes(urls),
        (None, Some(file)) => new.predecessor(file)?,
        (None, None) => new.clone(),
    };
    let prepared = new.builder()?.prepare_reset(old.builder()?).await;
    let plan = prepared.map_err(|error| failure(&error))?;

    for (node, cause) in plan.unreachable() {
        note(&format!(
            "old node {node} is unreachable or unusable ({cause}); its job records cannot be copied"
        ));
    }
    if !reset.yes && !confirm("all clients and all unreachable old masters are stopped")? {
        return Ok(End::Exited(1));
    }

    note(&format!("waiting {:.1?} for old locks to expire", plan.wait()));
    let records = plan.apply().await.map_err(|error| failure(&error))?;
    write(format!(
        "the fleet was reset (job records copied: {records}); you can start the clients\n"
    ));
    Ok(End::Exited(0))
}

/// Prompts the operator to confirm the `claim`.
pub(super) fn confirm(claim: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(End::Usage, &format!("pass --yes to confirm that {claim}")));
    }

    Ok(is_confirmed(&format!("quorumlock: do you confirm that {claim}?")))
}

fn failure(error: &ResetError) -> Failure {
    let (end, advice) = match error {
        ResetError::Config(_) | ResetError::Unfinished { .. } => (End::Usage, ""),
        ResetError::UnlistedNodes { .. } => (End::Usage, "; pass the old list with --from"),
        ResetError::NoFleet { .. } => (End::Usage, ", and pass the old list with --from"),
        ResetError::Retired { .. } => {
            (End::Usage, "; to move all clients back, pass the list that they use now with --from")
        }
        ResetError::Unconfirmed { .. } => (End::Usage, " (--from sets the old list)"),
        ResetError::Held { .. } | ResetError::Changed { .. } => (End::IN_USE, ""),
        ResetError::Node { .. } | _ => (End::NoQuorum, ""),
    };
    Failure::new(end, &format!("cannot reset the fleet: {error}{advice}"))
}
