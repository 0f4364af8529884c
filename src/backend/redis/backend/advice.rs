//! Adds the findings that depend on the client's settings to the diagnoses of a fleet's nodes.

use std::time::Duration;

use super::failover_time;
use crate::{backend::redis::admission::long_ttl, types::Diagnosis};

pub(super) const TWO_NODES: &str = "two nodes cannot tolerate a failure; use three or five";
const MAY_OVERLAP: &str = "restarts without its locks and job records, so a crash can repeat jobs, and can allow \
    two holders in two cases: on localhost or behind a sidecar, unless every program sets existing_fleet; and with \
    a TTL above 10 s, unless every program sets both existing_fleet and max_ttl. To prevent all of that: \
    CONFIG SET appendonly yes";
const MAY_REPEAT: &str = "restarts without its locks and job records, so a crash can repeat jobs, and can allow \
    two holders with a TTL above 10 s, unless every program also sets max_ttl. To prevent both: \
    CONFIG SET appendonly yes";
const MAKE_PERMANENT: &str = "; a restart reverts that command unless you also change the server's config file \
    (redis.conf) or your provider's settings";

pub(super) struct Settings {
    pub(super) ttl: Duration,
    pub(super) max_ttl: Option<Duration>,
    pub(super) is_existing_fleet: bool,
}

pub(super) fn add_to(mut nodes: Vec<Diagnosis>, settings: &Settings) -> Vec<Diagnosis> {
    match nodes.as_mut_slice() {
        // In a quorum, the other nodes reveal a data loss, and still have the records.
        [only] if only.append_only == Some(false) => {
            if settings.is_existing_fleet {
                only.warnings.push(MAY_REPEAT.to_owned());
            } else {
                only.problems.push(MAY_OVERLAP.to_owned());
            }
        }
        [first, _] => first.warnings.push(TWO_NODES.to_owned()),
        _ => {}
    }

    for node in &mut nodes {
        node.warnings.extend(long_ttl::warning(node.recorded_ttl, settings.max_ttl));
        if let Some(down_after) = node.down_after {
            node.warnings.extend(failover_time::warning(down_after, settings.ttl));
        }
        if let Some(timeout) = node.cluster_node_timeout {
            node.warnings.extend(failover_time::cluster_warning(
                timeout,
                settings.ttl,
                settings.max_ttl,
            ));
        }

        for finding in node.problems.iter_mut().chain(&mut node.warnings) {
            if finding.contains("CONFIG SET") || finding.contains("ACL SETUSER") {
                finding.push_str(MAKE_PERMANENT);
            }
        }
    }
    nodes
}
