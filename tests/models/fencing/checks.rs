//! Checks that the production protocol is safe and that each broken variant has a counterexample.
//!
//! Release builds search a larger state space. Run `cargo test --release --lib fencing::model --
//! --nocapture` to print state counts and counterexamples.

#![allow(clippy::print_stdout, reason = "reports state counts and counterexamples")]

use stateright::{Checker, HasDiscoveries, Model};

use super::{
    AtLimit, Back, Counters, Crash, Disk, PRODUCTION, Protocol, ValidVotes, Variant, steps::Search,
    words::counterexample,
};
use crate::types::{fencing_token::FencingToken, majority::quorum};

/// Whether the build is fast enough for three attempts.
const DEEP_SEARCH: bool = !cfg!(debug_assertions);

/// Runs the model checker. Returns the steps of a counterexample, or nothing if all properties
/// hold.
fn search<const N: usize, const K: usize>(
    variant: Variant,
    counters: u64,
    alike: bool,
    is_to_hold: bool,
) -> Vec<String> {
    let search =
        Search::<N, K> { variant, counters, reduce_symmetry: alike, has_to_be_ahead: is_to_hold };
    let checker = search.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let failed =
        ["unique", "order", "ahead"].iter().find_map(|name| Some((name, checker.discovery(name)?)));
    let verdict = failed.as_ref().map_or("holds", |(name, _)| name);
    let states = checker.unique_state_count();
    println!("{verdict:8} N={N} K={K} 0..={counters} {states:9} states  {}", variant.name);
    let Some((_, path)) = failed else {
        assert!(checker.discovery("all acquire").is_some(), "{}: vacuous search", variant.name);
        return Vec::new();
    };
    counterexample(path)
}

#[track_caller]
fn holds<const N: usize, const K: usize>(variant: Variant, counters: u64) {
    let counterexample = search::<N, K>(variant, counters, true, true);
    assert!(counterexample.is_empty(), "{}:\n{}", variant.name, counterexample.join("\n"));
}

#[track_caller]
fn breaks<const N: usize, const K: usize>(variant: Variant, counters: u64) {
    // Counterexamples are easier to read without symmetry reduction, so skip it where affordable.
    let counterexample = search::<N, K>(variant, counters, !DEEP_SEARCH || K > 2, false);
    assert!(!counterexample.is_empty(), "{}: no counterexample", variant.name);
    println!("    {}", counterexample.join("\n    "));
}

/// Checks three attempts in release builds and two in debug builds.
#[track_caller]
fn holds_at_max_depth(variant: Variant, counters: u64) {
    if DEEP_SEARCH { holds::<3, 3>(variant, counters) } else { holds::<3, 2>(variant, counters) }
}

/// A protocol whose raise does not check for a larger granted token.
const RAISE_UNCHECKED: Protocol = Protocol {
    raise: |node, (owner, token)| {
        let is_ours = node.lock == Some(owner);
        if is_ours {
            node.fence = Some(node.counter().max(token.get()));
            node.max = node.max.max(token.get());
        }
        Ok(is_ours)
    },
    ..PRODUCTION
};

/// Runs `step`, treating a missing counter as 0.
fn missing_is_0<A>(node: &mut super::Node, step: impl FnOnce(&mut super::Node) -> A) -> A {
    node.fence = node.fence.or(Some(0));
    step(node)
}

#[test]
fn tokens_survive_message_loss_and_lock_expiry() {
    holds_at_max_depth(Variant::production("Hn"), 1);
}

#[test]
fn tokens_are_safe_on_two_four_and_five_nodes() {
    holds::<2, 3>(Variant::production("Hn"), 1);
    holds::<4, 2>(Variant::production("Hn"), 1);
    if DEEP_SEARCH {
        holds::<5, 2>(Variant::production("Hn"), 1);
    }
}

#[test]
#[ignore = "slow"]
fn tokens_survive_duplicate_acquire() {
    let variant = Variant { resent: true, ..Variant::production("Hd acquire sent twice") };
    holds::<3, 2>(variant, u64::from(DEEP_SEARCH));
}

#[test]
#[ignore = "slow"]
fn later_holder_has_a_larger_token() {
    let variant =
        Variant { validity: Some(ValidVotes::OfToken), ..Variant::production("Hv validity") };
    holds::<3, 2>(variant, 1);
    if DEEP_SEARCH {
        holds::<3, 2>(Variant { name: "Hv acquire sent twice", resent: true, ..variant }, 0);
    }
    let name = "Hv vanishing counters";
    holds::<3, 2>(Variant { name, refills: true, counters_vanish: true, faults: 1, ..variant }, 0);
}

#[test]
fn validity_from_votes_after_the_token_is_unsafe() {
    let variant = Variant::production("V4 late votes count");
    breaks::<3, 2>(Variant { validity: Some(ValidVotes::All), ..variant }, 1);
}

#[test]
fn checked_raise_allows_any_granted_token() {
    let tokens = |grants: &[_]| any_number(grants);
    holds::<3, 2>(Variant::with("Ha any number as token", Protocol { tokens, ..PRODUCTION }), 1);
}

#[test]
#[ignore = "slow"]
fn tokens_survive_counter_expiry_and_repair() {
    let refills = Variant { refills: true, faults: 2, ..Variant::production("") };
    let vanish = Variant { name: "X3f vanishing counters", counters_vanish: true, ..refills };
    let others = Variant { name: "X3f and other resources", other_resources: true, ..vanish };
    holds::<3, 2>(vanish, u64::from(DEEP_SEARCH));
    holds::<3, 2>(others, 0);
}

// A step of 2 covers both cases: a token inside the reserved range and one at its end.
#[test]
#[ignore = "slow"]
fn tokens_are_safe_with_reserved_ranges() {
    let ahead = |variant| Variant { step: 2, ..variant };
    holds_at_max_depth(ahead(Variant::production("Hn max written ahead")), 1);
    let vanish = Variant {
        refills: true,
        counters_vanish: true,
        faults: 2,
        ..ahead(Variant::production("X3f max written ahead"))
    };
    holds::<3, 2>(vanish, u64::from(DEEP_SEARCH));
    let f8 = |disk| Variant::crash("F8 max written ahead", disk, Back::WaitsThenReads);
    holds::<3, 2>(ahead(f8(Disk::Empty)), 1);
    holds::<3, 2>(ahead(f8(Disk::Stale)), u64::from(DEEP_SEARCH));
    if DEEP_SEARCH {
        let both = Variant { counters_vanish: true, faults: 2, ..f8(Disk::Stale) };
        holds::<3, 2>(ahead(Variant { name: "F8, X3f max written ahead", ..both }), 0);
    }
}

#[test]
#[ignore = "slow"]
fn fast_path_requires_reserved_range() {
    // Stores the token in `max` instead of the end of its reserved range.
    fn acquire(node: &mut super::Node, owner: u8) -> Result<Option<FencingToken>, AtLimit> {
        let (goes_on, max) = (node.goes_on(), node.max);
        let granted = node.acquire(owner);
        if !goes_on {
            node.max = max.max(node.counter());
        }
        granted
    }
    let variant = Variant::with("S1 max not ahead", Protocol { acquire, ..PRODUCTION });
    breaks::<3, 3>(Variant { step: 2, counters_vanish: true, faults: 1, ..variant }, 0);
}

#[test]
#[ignore = "slow"]
fn tokens_survive_durable_crashes() {
    let variant =
        Variant { faults: 2, ..Variant::crash("F5 durable crash", Disk::Durable, Back::AtOnce) };
    holds::<3, 2>(variant, 1);
}

#[test]
fn tokens_survive_data_loss_with_quarantine_and_floor() {
    let f8 = |disk| Variant::crash("F8 waits, then reads", disk, Back::WaitsThenReads);
    holds::<3, 2>(f8(Disk::Stale), u64::from(DEEP_SEARCH));
    holds::<2, 2>(f8(Disk::Empty), 1);
    if DEEP_SEARCH {
        holds::<3, 3>(f8(Disk::Empty), 0);
        holds::<3, 2>(Variant { faults: 2, ..f8(Disk::EmptyOrStale) }, 0);
        holds::<4, 2>(Variant { faults: 2, ..f8(Disk::Empty) }, 0);
    }
}

fn any_number(grants: &[Option<FencingToken>]) -> Vec<FencingToken> {
    let enough = grants.iter().flatten().count() >= quorum(grants.len());
    grants.iter().flatten().copied().filter(|_| enough).collect()
}

#[test]
fn skipping_raise_is_unsafe() {
    let protocol = Protocol {
        to_raise: |_, _| Vec::new(),
        is_confirmed: |node_tokens, _| {
            node_tokens.iter().flatten().count() >= quorum(node_tokens.len())
        },
        ..PRODUCTION
    };
    breaks::<3, 2>(Variant::with("V0 no raise", protocol), 1);
}

#[test]
fn unchecked_raise_of_smaller_token_is_unsafe() {
    let protocol = Protocol {
        tokens: any_number,
        to_raise: |node_tokens, token| {
            let other = |of: &Option<_>| of.is_some_and(|number| number != token);
            (0..node_tokens.len()).filter(|index| other(&node_tokens[*index])).collect()
        },
        ..RAISE_UNCHECKED
    };
    let variant = Variant::with("V1m any number as token, raise unchecked", protocol);
    breaks::<3, 2>(Variant { asks_first_quorum_only: true, ..variant }, 1);
}

#[test]
fn unchecked_raise_is_safe_within_first_quorum() {
    let variant = Variant::with("V1n raise unchecked, first quorum only", RAISE_UNCHECKED);
    holds_at_max_depth(Variant { asks_first_quorum_only: true, ..variant }, 1);
}

#[test]
fn unchecked_raise_of_late_grants_is_unsafe() {
    breaks::<3, 2>(Variant::with("V2 raise unchecked", RAISE_UNCHECKED), 1);
}

#[test]
fn raise_without_ownership_is_unsafe() {
    let protocol = Protocol {
        raise: |node, (_, token)| {
            let is_larger = node.counter() <= token.get();
            if is_larger {
                node.fence = Some(token.get());
                node.max = node.max.max(token.get());
            }
            Ok(is_larger)
        },
        ..PRODUCTION
    };
    breaks::<3, 2>(Variant::with("V3 raise without ownership", protocol), 1);
}

#[test]
fn non_atomic_acquire_is_unsafe() {
    breaks::<3, 2>(Variant { torn: true, ..Variant::production("V1a torn acquire") }, 1);
}

#[test]
fn duplicate_acquire_with_unchecked_raise_is_unsafe() {
    let variant = Variant::with("V1d acquire sent twice, raise unchecked", RAISE_UNCHECKED);
    breaks::<3, 2>(Variant { asks_first_quorum_only: true, resent: true, ..variant }, 1);
}

#[test]
fn counter_expiry_without_max_is_unsafe() {
    let protocol =
        Protocol { acquire: |node, k| missing_is_0(node, |node| node.acquire(k)), ..PRODUCTION };
    let variant = Variant::with("F2 missing read as 0 in acquire", protocol);
    breaks::<3, 2>(Variant { counters_vanish: true, faults: 1, ..variant }, 1);
}

#[test]
fn missing_counter_as_zero_is_unsafe_in_raise_and_repair() {
    let raise = |node: &mut _, (owner, token)| {
        missing_is_0(node, |node: &mut super::Node| node.raise(&owner, token))
    };
    let repair = |node: &mut _, (owner, token)| {
        missing_is_0(node, |node: &mut super::Node| node.repair(owner, token))
    };
    let vanishing = |name, protocol, refills| Variant {
        counters_vanish: true,
        refills,
        faults: 1,
        ..Variant::with(name, protocol)
    };
    let in_raise = Protocol { raise, ..PRODUCTION };
    breaks::<3, 2>(vanishing("X3r missing read as 0 in raise", in_raise, false), 1);
    let in_repair = Protocol { repair, ..PRODUCTION };
    if DEEP_SEARCH {
        breaks::<3, 3>(vanishing("X4 missing read as 0 in refill", in_repair, true), 0);
    }
}

#[test]
fn immediate_readmission_is_unsafe() {
    breaks::<3, 2>(Variant::crash("F1 empty, votes at once", Disk::Empty, Back::AtOnce), 1);
    breaks::<3, 2>(Variant::crash("F3 stale, votes at once", Disk::Stale, Back::AtOnce), 1);
}

#[test]
fn quarantine_without_floor_is_unsafe() {
    breaks::<3, 2>(Variant::crash("F6 empty, waits", Disk::Empty, Back::Waits), 1);
    breaks::<3, 2>(Variant::crash("X2 stale, waits", Disk::Stale, Back::Waits), 1);
}

#[test]
fn floor_without_quarantine_is_unsafe() {
    breaks::<3, 2>(Variant::crash("F7 empty, reads", Disk::Empty, Back::Reads), 1);
}

#[test]
fn reading_floor_before_quarantine_is_unsafe() {
    let back = Back::ReadsThenWaits;
    breaks::<3, 2>(Variant::crash("X1 empty, reads, then waits", Disk::Empty, back), 1);
}

#[test]
fn floor_from_too_few_nodes_is_unsafe() {
    let one_is_enough = Protocol {
        floor: |own, others| others.iter().flatten().max().map(|max| own.max(*max)),
        ..PRODUCTION
    };
    let crash = Some(Crash { disk: Disk::Empty, back: Back::WaitsThenReads });
    let variant = Variant { crash, faults: 1, ..Variant::with("F9 reads too few", one_is_enough) };
    breaks::<3, 2>(variant, 1);
    // With 4 nodes, any two quorums share two nodes, so one data loss is harmless.
    holds::<4, 2>(variant, 0);
    if DEEP_SEARCH {
        breaks::<4, 2>(Variant { faults: 2, ..variant }, 0);
    }
}

#[test]
#[ignore = "slow"]
fn omitting_floor_from_max_is_unsafe() {
    let protocol =
        Protocol { admit: |node: &mut Counters<u8>, floor| node.floor = floor, ..PRODUCTION };
    let crash = Some(Crash { disk: Disk::Empty, back: Back::WaitsThenReads });
    let variant = Variant { crash, faults: 2, ..Variant::with("F10 floor not in max", protocol) };
    breaks::<3, 2>(variant, 1);
}
