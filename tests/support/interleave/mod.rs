//! Runs two holders' withdrawals from one account in every order of their commands.
//!
//! Alice's lock has expired, and Bob holds it now. Each reaches the real server through a
//! [`Turnstile`], so the withdrawal can be any code, such as the text of the manual.

mod turnstile;

use std::{collections::BTreeSet, time::Duration};

use quorumlock::{FencedGuard, Locker};
use tokio::time::timeout;

use self::turnstile::State;
pub use self::turnstile::{Protocol, Turnstile};
use crate::timing::{LIMIT, MS};

pub const ALICE: usize = 0;
pub const BOB: usize = 1;
pub const INITIAL_BALANCE: i64 = 100;
/// How long PostgreSQL keeps a paused holder's transaction.
const IDLE_LIMIT: Duration = Duration::from_secs(30);
const AMOUNTS: [i64; 2] = [10, 30];

/// An account on a server, and a connection to it for each holder.
pub trait Account {
    fn turnstile(&self, holder: usize) -> &Turnstile;

    /// Waits until both connections are idle, restores the initial balance and deletes the fence.
    async fn reset(&self);

    /// Returns whether the withdrawal was accepted.
    async fn withdraw(&self, holder: usize, guard: &FencedGuard, amount: i64) -> bool;

    async fn balance(&self) -> i64;

    /// Whether a command waits for a lock on the server.
    async fn has_blocked_command(&self) -> bool;
}

/// Returns the orders after which the balance does not reflect exactly the accepted withdrawals. An
/// order names the holder that goes next, wherever both could.
///
/// Panics unless Bob's withdrawal is accepted in every order.
pub async fn lost_updates(account: &impl Account) -> Vec<String> {
    let guards = two_holders().await;
    // The server may lack a script at first, which takes another command.
    account.reset().await;
    assert!(account.withdraw(ALICE, &guards[ALICE], 1).await);

    let mut lost = Vec::new();
    let mut outcomes_of_alice = BTreeSet::new();
    let mut order = Vec::new();
    loop {
        account.reset().await;
        for holder in [ALICE, BOB] {
            account.turnstile(holder).set(State::Idle);
        }
        let run = async {
            tokio::join!(
                withdraw(account, ALICE, &guards),
                withdraw(account, BOB, &guards),
                take_turns(account, &mut order)
            )
        };
        let (alice, bob, ()) = timeout(LIMIT, run).await.expect("both holders finish");

        let name: String = order.iter().map(|holder| ['A', 'B'][*holder]).collect();
        assert!(bob, "the later holder was rejected in the order {name}");
        outcomes_of_alice.insert(alice);
        if account.balance().await != expected_balance(alice) {
            lost.push(name);
        }

        // The next order gives Bob the last turn that Alice had.
        let Some(turn) = order.iter().rposition(|holder| *holder == ALICE) else { break };
        order.truncate(turn);
        order.push(BOB);
    }
    assert_eq!(outcomes_of_alice.len(), 2, "Alice must be accepted in some orders, but not in all");
    lost
}

/// Pauses Alice before each of her commands in turn, for as long as Bob needs. Returns the number of
/// her commands.
pub async fn assert_paused_holder_blocks_nobody(account: &impl Account) -> usize {
    let guards = two_holders().await;
    let turnstile = account.turnstile(ALICE);
    let mut commands = 0;
    loop {
        account.reset().await;
        turnstile.set(State::Idle);
        let overtake = async {
            for _ in 0..commands {
                settle(account, ALICE).await;
                turnstile.set(State::Passed);
            }
            settle(account, ALICE).await;
            let is_paused = turnstile.state() == State::Waiting;

            let bob = timeout(IDLE_LIMIT + LIMIT, withdraw(account, BOB, &guards)).await;
            assert_eq!(bob, Ok(true), "Alice is paused after {commands} commands");
            turnstile.set(State::Open);
            is_paused
        };
        let (alice, was_paused) = tokio::join!(withdraw(account, ALICE, &guards), overtake);

        assert_eq!(account.balance().await, expected_balance(alice), "after {commands} commands");
        if !was_paused {
            return commands;
        }
        commands += 1;
    }
}

/// Returns the guards of Alice and Bob.
async fn two_holders() -> [FencedGuard; 2] {
    let locker = Locker::open("memory://").await.unwrap();
    let alice = locker.acquire_fenced("account:7").await.unwrap();
    let holder = locker.holder("account:7").await.unwrap().unwrap();
    locker.force_release("account:7", &holder).await.unwrap();
    [alice, locker.acquire_fenced("account:7").await.unwrap()]
}

fn expected_balance(is_alice_accepted: bool) -> i64 {
    INITIAL_BALANCE - AMOUNTS[BOB] - if is_alice_accepted { AMOUNTS[ALICE] } else { 0 }
}

async fn withdraw(account: &impl Account, holder: usize, guards: &[FencedGuard; 2]) -> bool {
    let is_accepted = account.withdraw(holder, &guards[holder], AMOUNTS[holder]).await;
    account.turnstile(holder).set(State::Open);
    is_accepted
}

/// Lets one command pass at a time, until a holder has finished. Follows `order` wherever both holders
/// could go next, and extends it with turns of Alice.
async fn take_turns(account: &impl Account, order: &mut Vec<usize>) {
    let turnstiles = [ALICE, BOB].map(|holder| account.turnstile(holder));
    let mut choices = 0;
    loop {
        settle(account, ALICE).await;
        settle(account, BOB).await;

        let next = match turnstiles.map(Turnstile::state) {
            [State::Open, _] | [_, State::Open] => break,
            [State::Waiting, State::Waiting] => {
                if choices == order.len() {
                    order.push(ALICE);
                }
                choices += 1;
                order[choices - 1]
            }
            [State::Waiting, State::Passed] => ALICE,
            [State::Passed, State::Waiting] => BOB,
            // One holder is blocked, and the other was only slow.
            _ => continue,
        };
        turnstiles[next].set(State::Passed);
    }
    for turnstile in turnstiles {
        turnstile.set(State::Open);
    }
}

/// Waits until the holder has finished, awaits its turn, or may be blocked on the server.
async fn settle(account: &impl Account, holder: usize) {
    let mut state = account.turnstile(holder).state.subscribe();
    loop {
        let stopped = state.wait_for(|state| matches!(state, State::Open | State::Waiting));
        if timeout(MS(1), stopped).await.is_ok() {
            return;
        }
        let has_passed = *state.borrow() == State::Passed;
        if has_passed && account.has_blocked_command().await {
            return;
        }
    }
}
