//! Decides whether held locks can outlast a Sentinel or Cluster failover.

use std::time::Duration;

/// The time from detecting the master's failure until clients renew on its successor.
const PROMOTION: Duration = Duration::from_secs(2);
/// The CLI keeps its command running through an outage of a third of the TTL. The library tolerates more.
const TTL_PER_OUTAGE: u32 = 3;
const LIBRARY_TTL_PER_OUTAGE: u32 = 2;
const ADVISED_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Sentinels ping the master once per second, so they cannot detect a failure reliably in less.
const MIN_DOWN_AFTER: Duration = Duration::from_secs(1);
/// A longer TTL would replace the loss of locks with a long quarantine after every failover.
const MAX_ADVISED_TTL: Duration = Duration::from_mins(1);

/// Returns a diagnostic warning if sentinels that wait for `down_after` fail over too late for `ttl`.
pub(super) fn warning(down_after: Duration, ttl: Duration) -> Option<String> {
    let needed_ttl = down_after.saturating_add(PROMOTION).saturating_mul(TTL_PER_OUTAGE);
    if ttl >= needed_ttl {
        return None;
    }

    let seconds = needed_ttl.as_secs_f64().ceil();
    let mut remedies = Vec::new();
    if down_after > MIN_DOWN_AFTER {
        let outage = ttl.checked_div(TTL_PER_OUTAGE).unwrap_or_default();
        let fitting = Duration::from_secs(outage.saturating_sub(PROMOTION).as_secs());
        remedies.push(format!(
            "run `SENTINEL SET <name> down-after-milliseconds {}` on every sentinel",
            fitting.max(MIN_DOWN_AFTER).as_millis()
        ));
    }
    if needed_ttl <= MAX_ADVISED_TTL {
        remedies.push(format!(
            "request that TTL in every program (`--ttl {seconds}s` in the CLI), and set max_ttl to match \
             (`quorumlock doctor` cannot see that TTL, and still warns)"
        ));
    }
    Some(format!(
        "down-after-milliseconds is {}, so a crash of the master can end locks whose TTL is below \
         {seconds} s, and terminate their commands: {}",
        down_after.as_millis(),
        remedies.join(", or ")
    ))
}

/// Returns a diagnostic warning if a Cluster with this `cluster-node-timeout` fails over too late for `ttl`.
pub(super) fn cluster_warning(
    node_timeout: Duration,
    ttl: Duration,
    max_ttl: Duration,
) -> Option<String> {
    let needed_ttl = cluster_outage(node_timeout).saturating_mul(LIBRARY_TTL_PER_OUTAGE);
    if ttl >= needed_ttl {
        return None;
    }

    let mut remedies = Vec::new();
    if node_timeout > ADVISED_NODE_TIMEOUT {
        let advised = ADVISED_NODE_TIMEOUT.as_millis();
        remedies.push(format!("run `CONFIG SET cluster-node-timeout {advised}` on every node"));
    }
    remedies.extend(ttl_remedies(node_timeout.min(ADVISED_NODE_TIMEOUT), ttl, max_ttl));

    Some(format!(
        "cluster-node-timeout is {}, so a crash of a master can end locks whose TTL is below {} s: {}",
        node_timeout.as_millis(),
        needed_ttl.as_secs_f64().ceil(),
        remedies.join("; ")
    ))
}

/// Returns the changes of `ttl` and `max_ttl` that are still needed with this `node_timeout`. They advise
/// the longer TTL of the CLI's commands, so that one value suits all programs.
fn ttl_remedies(node_timeout: Duration, ttl: Duration, max_ttl: Duration) -> Vec<String> {
    let outage = cluster_outage(node_timeout);
    let for_library = outage.saturating_mul(LIBRARY_TTL_PER_OUTAGE);
    let for_commands = outage.saturating_mul(TTL_PER_OUTAGE);
    let seconds = for_commands.as_secs_f64().ceil();

    let mut remedies = Vec::new();
    if ttl < for_library {
        remedies.push(format!("use a TTL of {seconds} s"));
    } else if ttl < for_commands {
        remedies.push(format!("pass `--ttl {seconds}s` to any commands of the CLI"));
    }
    if max_ttl < for_commands {
        remedies.push(format!("for that TTL, set max_ttl to {seconds} s in every program"));
    }
    remedies
}

/// How long a failover takes. A node can go half the timeout without a ping.
fn cluster_outage(node_timeout: Duration) -> Duration {
    node_timeout.saturating_add(node_timeout.div_f64(2.0)).saturating_add(PROMOTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recommended_value_ends_the_warning() {
        let seconds = Duration::from_secs;
        let text = warning(seconds(5), seconds(10)).unwrap();
        assert!(text.contains("milliseconds 1000`") && text.contains("--ttl 21s"), "{text}");
        assert_eq!(warning(seconds(1), seconds(10)), None);
        assert_eq!(warning(seconds(5), seconds(21)), None);

        let text = cluster_warning(seconds(15), seconds(10), seconds(10)).unwrap();
        assert!(text.contains("timeout 2000`") && text.contains("--ttl 15s"), "{text}");
        assert_eq!(cluster_warning(seconds(2), seconds(10), seconds(10)), None);
    }

    #[test]
    fn useless_remedies_are_omitted() {
        let seconds = Duration::from_secs;
        assert!(!warning(seconds(30), seconds(10)).unwrap().contains("--ttl"));
        assert!(!warning(seconds(1), seconds(3)).unwrap().contains("SENTINEL SET"));
        assert!(
            !cluster_warning(seconds(15), seconds(10), seconds(15)).unwrap().contains("max_ttl")
        );

        let text = cluster_warning(seconds(2), seconds(5), seconds(10)).unwrap();
        assert!(text.contains("a TTL of 15 s") && !text.contains("CONFIG SET"), "{text}");
    }
}
