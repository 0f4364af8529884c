//! The seed of every bug that a schedule has found.

use crate::{plan::Plan, volume::check};

/// Each seed and the bug that it exposed.
const FOUND: &[(u64, &str)] = &[
    (12_426, "a lock lost through data loss was handed off before its reported validity ended"),
    (
        1_641_776,
        "a node that replied only to inspections was reconnected too slowly, delaying a release",
    ),
    (1_558, "a stale queue entry caused a hand-off to a client that had already released the lock"),
    (24_777, "a duplicated acquire handed away a vote that the client still counted"),
    (18_048, "mismatched replies to expired requests were ignored, which delayed the reconnect"),
    (17_179_873_304, "a paused waiter's expired vote supplied a token below the previous holder's"),
    (9_359_934_897, "a reader that was paused while it released the gate returned an expired slot"),
    (9_359_935_583, "the same, on another schedule"),
    (1_459_962_679, "a lost reload of the scripts delayed a release until the reply timeout"),
];

#[test]
fn regression_seeds_pass() {
    for (seed, what) in FOUND {
        println!("{seed}: {what}");
        check(&Plan::of_seed(*seed));
    }
}
