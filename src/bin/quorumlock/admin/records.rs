//! `quorumlock jobs list` and `jobs reset`: completion records.

use std::time::Duration;

use futures::future::try_join_all;
use quorumlock::{AcquireError, Locker};
use serde_json::{Value, json};

use crate::{
    admin::who::{blocking_readers, failure},
    exit::End,
    output::{
        failure::{Failure, note},
        show::{lifetime, printable, show, show_json, write},
    },
    settings::servers::Fleet,
};

const CONCURRENT_READS: usize = 256;
/// Separates a scheduled job's name from its time, in the name of a record.
const OCCURRENCE: &str = "@occurrence:";

pub(super) async fn list(locker: &Locker, as_json: bool) -> Result<End, Failure> {
    let rows = rows(locker, as_json).await?;
    if rows.is_empty() && !as_json {
        note("no job has a completion record");
    } else {
        show(as_json, &rows.into(), "", &["job", "remaining_ms"]);
    }
    Ok(End::Exited(0))
}

/// Counts the records of `once` and `once_per`.
pub(super) async fn count_unscheduled(locker: &Locker) -> Result<usize, Failure> {
    let keys = locker.completions().await.map_err(|error| unlisted(&error))?;
    Ok(keys.iter().filter(|key| !key.contains(OCCURRENCE)).count())
}

fn unlisted(error: &AcquireError) -> Failure {
    failure("list the completion records", error)
}

async fn rows(locker: &Locker, as_json: bool) -> Result<Vec<Value>, Failure> {
    let keys = locker.completions().await.map_err(|error| unlisted(&error))?;

    let mut rows = Vec::new();
    for chunk in keys.chunks(CONCURRENT_READS) {
        let reads = chunk.iter().map(|key| locker.completion_ttl(key));
        let ttls = try_join_all(reads).await.map_err(|error| unlisted(&error))?;
        for (key, ttl) in chunk.iter().zip(ttls) {
            // The record may have expired since it was listed.
            let Some(ttl) = ttl else { continue };
            rows.push(json!({ "job": key, "remaining_ms": lifetime(ttl, as_json) }));
        }
    }
    Ok(rows)
}

/// Deletes a job's completion record so that the job can run again, waiting up to `wait` for its
/// lock. Exits with 1 if there is no record.
pub(super) async fn reset(
    fleet: &Fleet,
    key: &str,
    wait: Duration,
    as_json: bool,
) -> Result<End, Failure> {
    let locker = fleet.connect_with(|builder| fleet.for_admin(builder).wait_timeout(wait)).await?;
    // If the client does not become ready, the next call fails and reports the outage.
    locker.for_lock(key).wait_until_ready().await.ok();
    let deleted = locker.reset_completion(key).await;
    let lock = key.rsplit_once(OCCURRENCE).map_or(key, |(job, _time)| job);
    let readers = blocking_readers(&locker, lock, &deleted).await;
    locker.shutdown().await;

    let name = printable(key);
    let existed = deleted.map_err(|error| {
        if error.is_contended() {
            let cause = readers.as_deref().unwrap_or("the job is running");
            let why = format!("cannot reset {name}: {cause}; retry later, or raise --wait");
            return Failure::new(End::IN_USE, &why);
        }
        failure(&format!("reset {name}, which every node must confirm"), &error)
    })?;

    if as_json {
        show_json(&json!({ "job": key, "deleted": existed }));
    } else if existed {
        write(format!("deleted the completion record of {name}\n"));
    } else {
        note(&format!("{name} has no completion record; `quorumlock jobs list` lists the records"));
    }
    Ok(End::Exited(u8::from(!existed)))
}
