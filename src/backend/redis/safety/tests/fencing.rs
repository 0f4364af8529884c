use proptest::prelude::*;

use crate::{
    backend::redis::safety::fencing::*,
    types::{FencingToken, quorum},
};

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
    let confirmed =
        |node_tokens: &[u64], token| is_confirmed(&numbers(node_tokens), FencingToken::new(token));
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
