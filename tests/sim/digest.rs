//! A digest of the first schedules' traces, used to compare builds.

use crate::{plan::Plan, run::run, volume::number};

/// FNV-1a over all lines of the traces.
fn digest(seeds: u64) -> u64 {
    let traces = (0..seeds).map(|seed| run(&Plan::of_seed(seed), true).trace);
    traces.fold(0xcbf2_9ce4_8422_2325, |digest, trace| {
        trace.bytes().fold(digest, |digest, byte| {
            (digest ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        })
    })
}

// A seed that fails in a release build has to be replayable in a debug build. `.ci/run` compares the
// line that this prints in either.
#[test]
fn the_same_seeds_give_the_same_digest() {
    let seeds = number("DIGEST_SEEDS").unwrap_or(8);
    let digest = (digest(seeds), digest(seeds));
    assert_eq!(digest.0, digest.1);
    // The leading newline separates the digest from the test runner's output.
    println!("\ndigest of seeds 0..{seeds}: {:016x}", digest.0);
}
