//! Decides whether the observed faults explain a lost lock.

use std::{ops::Range, time::Duration};

use super::nodes::{NodeFault, State};

/// A holder can detect a fault before the observing client does, which inspects a node every 5 s.
pub(super) const MAX_OBSERVATION_DELAY: Duration = Duration::from_secs(6);

/// Returns the times of the losses that no fault explains.
///
/// A loss is explained if, in a window around it, a node's fault began or the `interruptions` add
/// up to a long stall. Interruptions are the outages of clients and the stalls of this process.
pub(super) fn unexplained(
    losses: &[Duration],
    faults: &[NodeFault],
    interruptions: Vec<Range<Duration>>,
    ttl: Duration,
) -> Vec<Duration> {
    // A holder survives a stall of half the TTL. The threshold is lower, because the probes only
    // observe a part of each stall.
    let long_stall = ttl.div_f64(4.0);
    let interruptions = merge(interruptions);

    // Only the start of a node's fault counts, or one dead node would explain every later loss.
    // A node that was only briefly unresponsive does not count as a fault.
    let is_brief_stall = |fault: &NodeFault| {
        fault.state == State::Unresponsive && length(&fault.period) < long_stall
    };
    let mut starts: Vec<_> = faults
        .iter()
        .filter(|fault| !is_brief_stall(fault))
        .map(|fault| fault.period.start)
        .collect();
    starts.sort_unstable();

    let mut unexplained = Vec::new();
    for &loss in losses {
        // The validity ends within a TTL of the fault, and a release can report the loss later.
        let from = loss.saturating_sub(ttl.mul_f64(1.5));
        let window = from..loss.saturating_add(MAX_OBSERVATION_DELAY);

        // A fault began in the window if the first one to begin at or after `from` did.
        let next_start = starts.get(starts.partition_point(|start| *start < from));
        let has_fault = next_start.is_some_and(|start| window.contains(start));
        let is_explained = has_fault || time_within(&interruptions, &window) >= long_stall;
        if !is_explained {
            unexplained.push(loss);
        }
    }
    unexplained
}

/// Returns the union of the periods, as disjoint periods in ascending order.
pub(super) fn merge(mut periods: Vec<Range<Duration>>) -> Vec<Range<Duration>> {
    periods.sort_by_key(|period| period.start);

    let mut merged = Vec::<Range<Duration>>::new();
    for period in periods {
        match merged.last_mut() {
            Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
            _ => merged.push(period),
        }
    }
    merged
}

/// Returns how much of the window the periods cover. They must be disjoint and in ascending order.
pub(super) fn time_within(periods: &[Range<Duration>], window: &Range<Duration>) -> Duration {
    let earlier = periods.partition_point(|period| period.end <= window.start);
    periods
        .iter()
        .skip(earlier)
        .take_while(|period| period.start < window.end)
        .map(|period| length(&(period.start.max(window.start)..period.end.min(window.end))))
        .sum()
}

pub(super) fn length(period: &Range<Duration>) -> Duration {
    period.end.saturating_sub(period.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn node_fault_explains_only_the_losses_near_its_start() {
        for (state, from, to, is_explained) in [
            (State::Unreachable, 95, 95, true),
            (State::Unreachable, 50, 200, false),
            (State::Quarantined, 104, 114, true),
            (State::Quarantined, 110, 120, false),
            (State::Unresponsive, 92, 100, true),
            (State::Unresponsive, 98, 99, false),
        ] {
            let faults = [NodeFault { node: 0, state, period: S(from)..S(to) }];
            let left = unexplained(&[S(100)], &faults, vec![], S(10));
            assert_eq!(left.is_empty(), is_explained, "{faults:?}");
        }
    }

    #[test]
    fn interruptions_explain_a_loss_by_their_total_length() {
        for (periods, is_explained) in [
            (&[][..], false),
            (&[(50, 200)], true),
            (&[(50, 80)], false),
            (&[(91, 92), (98, 99)], false),
            (&[(97, 99), (97, 99), (98, 99)], false),
            (&[(97, 99), (94, 96)], true),
        ] {
            let interruptions = periods.iter().map(|(from, to)| S(*from)..S(*to)).collect();
            let left = unexplained(&[S(100)], &[], interruptions, S(10));
            assert_eq!(left.is_empty(), is_explained, "{periods:?}");
        }
    }
}
