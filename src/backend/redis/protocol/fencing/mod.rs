//! Pure functions that choose and confirm fencing tokens across independent masters.
//!
//! Each node has its own counters. Once a quorum has granted the lock, the client takes the
//! largest returned value as its token, and raises the smaller counters to it. The lock is held
//! once a quorum *confirms* the token, by having issued it or been raised to it.
//!
//! Invariants:
//!
//! 1. If an attempt holds a lock with a token, a quorum had counters of at least that token while
//!    the attempt owned their keys.
//! 2. A node only issues values above all that it has issued or been raised to. Every later quorum
//!    intersects that quorum, and so yields a larger token.
//! 3. A node that may have lost data only issues values above the counters of a blocking set of
//!    other nodes.
//!
//! Only invariant 3 depends on a clock. The `model` test module gives the argument, and checks
//! these functions under all interleavings.
//!
//! A granting node returns `max(counter, floor) + 1`. The floor is the milliseconds since September
//! 2020 times 2^11, by the median of the client's and the nodes' clocks, or the other nodes'
//! largest token if that is higher. Only the votes from which the token was chosen count towards
//! validity, because a paused waiter's expired vote can predate the previous holder.
//!
//! Clients before 0.1.3 increment a counter within a reserved block of 64 tokens. The suffix `.0`
//! makes that `INCR` fail, so that they reserve a block first.

#[cfg(test)]
#[path = "../../../../../tests/models/fencing/mod.rs"]
mod model;

use crate::types::{FencingToken, blocking, quorum};

/// Returns the largest granted value, or `None` without a quorum of grants.
///
/// `grants` has one entry per configured node, which is `None` unless its grant has arrived.
pub(crate) fn token(grants: &[Option<FencingToken>]) -> Option<FencingToken> {
    let granted = grants.iter().flatten();
    if granted.clone().count() < quorum(grants.len()) {
        return None;
    }
    granted.max().copied()
}

/// Returns the indices of the nodes whose counters must be raised to `token`.
///
/// This excludes nodes that have not granted, because their key may not be ours. A node whose late
/// grant exceeds the token cannot confirm it either.
pub(crate) fn to_raise(node_tokens: &[Option<FencingToken>], token: FencingToken) -> Vec<usize> {
    node_tokens
        .iter()
        .enumerate()
        .filter(|(_, issued)| issued.is_some_and(|issued| issued < token))
        .map(|(index, _)| index)
        .collect()
}

/// Returns whether a quorum confirms the token.
///
/// `node_tokens` has one entry per configured node: the value that it issued or was raised to.
pub(crate) fn is_confirmed(node_tokens: &[Option<FencingToken>], token: FencingToken) -> bool {
    let confirmed = node_tokens.iter().filter(|number| **number == Some(token)).count();
    confirmed >= quorum(node_tokens.len())
}

/// Returns the floor for a node that is readmitted after possible data loss, or `None` if too few
/// other nodes were read.
///
/// `own` is the node's own largest value. `others` has one entry per other configured node: its
/// `max` key, if it is admitted and was read *after* the quarantine.
///
/// Every held token was confirmed by a quorum. To intersect that quorum without the readmitted
/// node, the nodes read must form a blocking set of *all* nodes: two of three, or three of five. A
/// single node has only its own data to rely on.
pub(crate) fn floor(own: u64, others: &[Option<u64>]) -> Option<u64> {
    let read = others.iter().flatten();
    let fleet_size = others.len().saturating_add(1);
    if fleet_size > 1 && read.clone().count() < blocking(fleet_size) {
        return None;
    }
    Some(read.copied().fold(own, u64::max))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn numbers(numbers: &[u64]) -> Vec<Option<FencingToken>> {
        // 0 stands for a node that has not granted.
        numbers.iter().map(|n| (*n > 0).then_some(FencingToken::new(*n))).collect()
    }

    #[track_caller]
    fn check_token(grants: &[u64], expected: Option<u64>) {
        assert_eq!(token(&numbers(grants)), expected.map(FencingToken::new), "{grants:?}");
    }

    #[test]
    fn the_token_is_the_largest_number_of_a_quorum() {
        check_token(&[7, 0, 0], None);
        check_token(&[7, 7, 0], Some(7));
        check_token(&[0, 3, 9], Some(9));
        check_token(&[9, 3, 3], Some(9));
        check_token(&[1, 1, 0, 0], None);
        check_token(&[1, 2, 1, 0], Some(2));
        check_token(&[4], Some(4));
        check_token(&[0], None);
    }

    #[test]
    fn only_smaller_counters_are_raised() {
        let requested =
            |node_tokens: &[u64], token| to_raise(&numbers(node_tokens), FencingToken::new(token));
        assert_eq!(requested(&[7, 7, 7], 7), [0_usize; 0]);
        assert_eq!(requested(&[7, 0, 6], 7), [2]);
        assert_eq!(requested(&[1, 8, 6], 7), [0, 2]);
    }

    #[test]
    fn confirmation_needs_a_quorum_with_the_exact_token() {
        let confirmed = |node_tokens: &[u64], token| {
            is_confirmed(&numbers(node_tokens), FencingToken::new(token))
        };
        assert!(confirmed(&[7, 7, 0], 7));
        assert!(!confirmed(&[7, 6, 0], 7));
        assert!(!confirmed(&[7, 8, 8], 7));
        assert!(!confirmed(&[7, 7, 0, 0], 7));
        assert!(confirmed(&[1], 1));
    }

    #[test]
    fn a_floor_needs_a_strict_majority_of_the_other_nodes() {
        assert_eq!(floor(0, &[Some(5), Some(3)]), Some(5));
        assert_eq!(floor(9, &[Some(5), Some(3)]), Some(9));
        assert_eq!(floor(9, &[Some(5), None]), None);
        assert_eq!(floor(0, &[Some(1), Some(2), Some(3), None]), Some(3));
        assert_eq!(floor(0, &[Some(1), Some(2), None, None]), None);
        assert_eq!(floor(0, &[Some(4), Some(2), None]), Some(4));
        assert_eq!(floor(0, &[Some(4), None, None]), None);
        assert_eq!(floor(0, &[Some(4)]), Some(4));
        assert_eq!(floor(0, &[None]), None);
        assert_eq!(floor(6, &[]), Some(6));
    }

    fn any_nodes() -> impl Strategy<Value = Vec<u64>> {
        proptest::collection::vec(0_u64..6, 1..=9)
    }

    fn any_quorum_and_set() -> impl Strategy<Value = (Vec<usize>, Vec<bool>)> {
        (1_usize..=9).prop_flat_map(|nodes| {
            let indices: Vec<usize> = (0..nodes).collect();
            let had = proptest::sample::subsequence(indices, quorum(nodes));
            (had, proptest::collection::vec(any::<bool>(), nodes))
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_000))]

        // Invariant 1 depends on this property of `token`, `to_raise` and `is_confirmed`.
        #[test]
        fn raising_smaller_counters_confirms_the_token(grants in any_nodes()) {
            let mut node_tokens = numbers(&grants);
            if let Some(token) = token(&node_tokens) {
                for index in to_raise(&node_tokens, token) {
                    prop_assert!(node_tokens[index].is_some());
                    node_tokens[index] = Some(token);
                }
                prop_assert!(is_confirmed(&node_tokens, token));
                prop_assert_eq!(to_raise(&node_tokens, token), Vec::<usize>::new());
            }
        }

        // A quorum had token 5. Node 0 loses its data, and some of the other nodes are read.
        #[test]
        fn a_floor_is_at_least_every_confirmed_token((had, read) in any_quorum_and_set()) {
            let max = |n: &usize| if had.contains(n) { 5 } else { 0 };
            let others: Vec<_> = (1..read.len()).map(|n| read[n].then(|| max(&n))).collect();
            prop_assert!(floor(0, &others).is_none_or(|floor| floor == 5 || read.len() == 1));
        }
    }
}
