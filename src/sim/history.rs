//! Detects mutual exclusion violations in the history of a simulated or real run.

use std::time::Duration;

/// An interval during which one client relied on a lock.
///
/// All times are measured from the start of the run on one reference clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The client's index.
    pub client: usize,
    /// The name of the lock.
    pub resource: String,
    /// When the client acquired the lock.
    pub from: Duration,
    /// When the client released the lock, detected its loss, or reached the end of its validity.
    pub until: Duration,
}

/// Two clients that relied on the same lock at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DoubleHold {
    /// The earlier hold.
    pub first: Hold,
    /// The hold that should not have been granted.
    pub second: Hold,
}

/// Returns each hold that overlaps an earlier hold of the same resource, paired with the earlier
/// hold that ends last.
///
/// The order of `holds` does not matter. A hold that starts exactly when another ends does not
/// overlap it.
#[must_use]
pub fn double_holds(holds: &[Hold]) -> Vec<DoubleHold> {
    let mut sorted: Vec<&Hold> = holds.iter().filter(|hold| hold.from < hold.until).collect();
    sorted.sort_by_key(|hold| (&hold.resource, hold.from, hold.until, hold.client));

    let mut found = Vec::new();
    // Of the earlier holds of this resource, the one that ends last.
    let mut longest: Option<&Hold> = None;
    for hold in sorted {
        match longest {
            Some(first) if first.resource == hold.resource => {
                if hold.from < first.until {
                    found.push(DoubleHold { first: first.clone(), second: hold.clone() });
                }
                if hold.until > first.until {
                    longest = Some(hold);
                }
            }
            _ => longest = Some(hold),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(client: usize, resource: &str, from: u64, until: u64) -> Hold {
        let (from, until) = (Duration::from_millis(from), Duration::from_millis(until));
        Hold { client, resource: resource.to_owned(), from, until }
    }

    #[test]
    fn overlapping_holds_are_found_in_any_order() {
        let holds = [hold(1, "a", 90, 200), hold(0, "a", 0, 100)];
        let found = double_holds(&holds);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].first.client, found[0].second.client), (0, 1));
    }

    #[test]
    fn touching_holds_and_holds_of_other_resources_are_fine() {
        let holds = [hold(0, "a", 0, 100), hold(1, "a", 100, 200), hold(1, "b", 0, 500)];
        assert_eq!(double_holds(&holds), []);
    }

    #[test]
    fn a_short_hold_inside_a_long_one_does_not_hide_the_next() {
        let holds = [hold(0, "a", 0, 1_000), hold(1, "a", 10, 20), hold(2, "a", 500, 600)];
        assert_eq!(double_holds(&holds).len(), 2);
    }

    #[test]
    fn an_empty_hold_overlaps_nothing() {
        assert_eq!(double_holds(&[hold(0, "a", 0, 100), hold(1, "a", 50, 50)]), []);
    }
}
