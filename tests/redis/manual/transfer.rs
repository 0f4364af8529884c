//! The transfer of `FencedScript`'s documentation, and the example program on Redis.

use std::error::Error;

use quorumlock::{
    FenceConnection, FencingToken,
    fenced::redis::{Fence, FencedScript, WriteError},
};

use crate::support::{
    Server,
    interleave::{Protocol, Turnstile},
    manual::assert_documented,
    timing::LIMIT,
};

#[path = "../../../examples/fenced_redis.rs"]
#[allow(dead_code, reason = "the examples share their support module")]
mod example;

include!("transfer_rustdoc.rs");

/// Makes the same transfer in two calls.
async fn debit_then_credit(redis: &FenceConnection, token: FencingToken) -> Result<(), WriteError> {
    let fence = Fence::of("ledger");
    fence.set(redis, "{ledger}:7", "90", token).await?;
    fence.set(redis, "{ledger}:9", "110", token).await
}

/// Lets a later holder raise the fence after the first command of `transfer`. Returns the sum of both balances.
async fn total_after_overtaking<T>(
    transfer: impl AsyncFn(&FenceConnection, FencingToken) -> T,
) -> i64 {
    let server = Server::start();
    let turnstile = Turnstile::start(Protocol::Redis, server.port()).await;
    let url = format!("redis://127.0.0.1:{}", turnstile.port());
    let redis = FenceConnection::new(&url).unwrap().timeout(LIMIT);
    let keys = ["{ledger}:7", "{ledger}:9"];
    let reset = || keys.iter().for_each(|key| server.set_raw(key, "100", None));

    // Loads the scripts.
    reset();
    transfer(&redis, FencingToken::new(1)).await;
    reset();

    let overtake = || server.set_raw(Fence::of("ledger").key(), "3", None);
    turnstile.interrupt_after(1, transfer(&redis, FencingToken::new(2)), async || overtake()).await;
    assert_eq!(server.get(keys[0]).as_deref(), Some("90"));
    keys.iter().map(|key| server.get(key).unwrap().parse::<i64>().unwrap()).sum()
}

#[tokio::test]
async fn paused_transfer_loses_money_unless_it_is_one_script() {
    let source = include_str!("../../../src/fenced/redis/script.rs");
    assert_documented(source, include_str!("transfer_rustdoc.rs"));
    assert_eq!(total_after_overtaking(transfer).await, 200);
    assert_eq!(total_after_overtaking(debit_then_credit).await, 190);
}

#[tokio::test]
async fn transfer_to_a_missing_account_changes_nothing() {
    let server = Server::start();
    server.set_raw("{ledger}:7", "100", None);
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);

    let error = transfer(&redis, FencingToken::new(1)).await.unwrap_err();
    assert!(format!("{error:?}").contains("no such account"), "{error:?}");
    assert_eq!((server.get("{ledger}:7"), server.get("{ledger}:9")), (Some("100".into()), None));
}

#[tokio::test]
async fn transfer_with_a_fractional_balance_changes_nothing() {
    let server = Server::start();
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    for [from, to] in [["100.5", "100"], ["100", "100.5"]] {
        server.set_raw("{ledger}:7", from, None);
        server.set_raw("{ledger}:9", to, None);

        transfer(&redis, FencingToken::new(1)).await.unwrap_err();
        assert_eq!(server.get("{ledger}:7").unwrap(), from);
        assert_eq!(server.get("{ledger}:9").unwrap(), to);
    }
}

#[test]
#[ignore = "slow"]
fn example_rejects_the_paused_holder() -> Result<(), Box<dyn Error>> {
    example::main()
}

#[tokio::test]
async fn transfer_of_an_amount_that_lua_rounds_does_not_overdraw() {
    let server = Server::start();
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    let script = FencedScript::new(include_str!("transfer_rustdoc.rs").split('"').nth(1).unwrap());
    let keys = ["{ledger}:7", "{ledger}:9"];

    let inexact = 1_i64 << 53;
    for (balance, amount, left) in [
        (inexact, inexact + 1, inexact),
        (inexact - 2, inexact - 1, inexact - 2),
        (inexact + 1, inexact - 1, 2),
        (100, -1, 100),
    ] {
        server.set_raw(keys[0], &balance.to_string(), None);
        server.set_raw(keys[1], "0", None);
        let amount = amount.to_string();
        let token = FencingToken::new(1);
        Fence::of("ledger").run(&redis, &script, &keys, &[amount.as_bytes()], token).await.ok();
        assert_eq!(server.get(keys[0]).unwrap(), left.to_string(), "{amount} of {balance}");
    }
}
