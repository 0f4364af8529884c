//! The ledger's audit, and its result with and without a fence.

use std::rc::Rc;

use futures::future::LocalBoxFuture;
use quorumlock::{
    FencingToken,
    conformance::chaos::{
        self, Account, Audit, Event, History, Id, Plan, Recipe, Rule, STALE_WRITE, Stored,
        workload::{Accounts, Bank, Dice, MemoryBank, read_twice, transfer},
    },
};
use tokio::time::sleep;

use crate::{redis::Redis, support::timing::SECOND};

const TRANSFER: Id = (1, 7);

/// Audits two accounts to which `TRANSFER` has added these amounts.
fn audit(reply: Option<Stored>, debits: &[i64], credits: &[i64]) -> Audit {
    let account = |amounts: &[i64]| {
        amounts.iter().fold(Account::default(), |account, amount| account.after(TRANSFER, *amount))
    };
    Audit::new(reply.map(|reply| (TRANSFER, reply)), &[account(debits), account(credits)])
}

#[test]
fn acknowledged_transfer_must_be_stored_exactly_once() {
    let acknowledged = |debits, credits| audit(Some(Stored::Yes), debits, credits);
    assert!(acknowledged(&[-5], &[5]).is_correct());
    assert_eq!(acknowledged(&[], &[]).lost, 1);
    assert_eq!(acknowledged(&[-5, -5], &[5, 5]).invalid, 1);
    assert!(!acknowledged(&[-5], &[6]).is_correct());

    let half = acknowledged(&[-5], &[]);
    assert_eq!(half.to_string(), "1 transfers acknowledged, 1 lost, total changed by -5");
}

#[test]
fn transfer_without_a_reply_may_be_stored_but_not_in_part() {
    for reply in [None, Some(Stored::Unknown)] {
        assert!(audit(reply, &[], &[]).is_correct() && audit(reply, &[-5], &[5]).is_correct());
        assert_eq!(audit(reply, &[0], &[]).invalid, 1);
    }
}

#[test]
fn rejected_transfer_must_not_be_stored() {
    assert!(audit(Some(Stored::Stale), &[], &[]).is_correct());
    assert!(!audit(Some(Stored::Stale), &[-5], &[5]).is_correct());
}

#[tokio::test(start_paused = true)]
async fn claim_stops_a_stale_write_between_the_next_read_and_write() {
    let bank = MemoryBank::default();
    let dice = Dice::new(0);
    let old = transfer(&bank, FencingToken::new(1), (1, 0), &dice, sleep(SECOND));
    let new = transfer(&bank, FencingToken::new(2), (2, 0), &dice, sleep(2 * SECOND));
    assert_eq!(futures::join!(old, new), (Some(Stored::Stale), Some(Stored::Yes)));
}

#[tokio::test(start_paused = true)]
async fn reader_stops_an_earlier_writer_and_notices_a_later_one() {
    const READER: FencingToken = FencingToken::new(2);
    let dice = Dice::new(0);
    for (writer, stored, noticed) in [(1, Stored::Stale, vec![]), (3, Stored::Yes, vec![TRANSFER])]
    {
        let bank = MemoryBank::default();
        let write = transfer(&bank, FencingToken::new(writer), TRANSFER, &dice, sleep(SECOND));
        let read = read_twice(&bank, READER, sleep(2 * SECOND));
        assert_eq!(futures::join!(write, read), (Some(stored), Some(noticed)));
    }
}

/// Accepts every token.
#[derive(Default)]
struct Unfenced(MemoryBank);

impl Bank for Unfenced {
    fn claim(&self, _: FencingToken) -> LocalBoxFuture<'_, Stored> {
        self.0.claim(FencingToken::new(1))
    }

    fn read(&self) -> LocalBoxFuture<'_, Option<Accounts>> {
        self.0.read()
    }

    fn write(&self, changes: [(usize, Account); 2], _: FencingToken) -> LocalBoxFuture<'_, Stored> {
        self.0.write(changes, FencingToken::new(1))
    }
}

/// Runs the ledger while an operator keeps freeing its lock.
async fn run_under_forced_releases(bank: Rc<dyn Bank>) -> History {
    let plan = Plan {
        recipes: vec![Recipe::Probe],
        length: SECOND * 120,
        only_faults: vec!["free".to_owned()],
        ..Plan::draw(2, &[])
    };
    let plan = plan.with_ledger(SECOND * 4);
    let mut redis = Redis::new(&plan);
    redis.processes.bank = bank;
    chaos::run(&redis, &redis.processes, &plan).await
}

fn violations(history: &History) -> Vec<Rule> {
    let findings = chaos::check(history).into_iter();
    let unexcused = findings.filter(|finding| finding.excuse.is_none());
    let mut rules: Vec<_> = unexcused.map(|finding| finding.rule).collect();
    rules.dedup();
    rules
}

#[tokio::test(start_paused = true)]
async fn fence_protects_the_ledger_from_forced_releases() {
    let mut history = run_under_forced_releases(Rc::new(MemoryBank::default())).await;
    let audit = Audit::of(&history).unwrap();
    assert!(audit.rejected > 0 && audit.acknowledged > 10, "{audit:?}");
    assert!(history.entries.iter().any(|entry| matches!(entry.event, Event::ReadTwice { .. })));
    assert_eq!(violations(&history), []);

    history.entries.retain(|entry| !matches!(entry.event, Event::Audited(_)));
    assert_eq!(violations(&history), [Rule::Ledger], "a missing audit must not pass");
}

#[tokio::test(start_paused = true)]
async fn lock_alone_does_not_protect_the_ledger_from_forced_releases() {
    let history = run_under_forced_releases(Rc::new(Unfenced::default())).await;
    assert_eq!(violations(&history), [Rule::Ledger]);

    // A changed read violates the same rule.
    let audit = Audit::of(&history).unwrap().to_string();
    assert!(chaos::check(&history).iter().any(|finding| finding.text == audit), "{audit}");
}

async fn run_stale_write(bank: Rc<dyn Bank>) -> History {
    let plan = Plan::draw(2, &[]).with_only_faults(&[STALE_WRITE.to_owned()]);
    let mut redis = Redis::new(&plan);
    redis.processes.bank = bank;
    chaos::run(&redis, &redis.processes, &plan).await
}

#[tokio::test(start_paused = true)]
async fn scripted_stale_write_passes_only_if_the_fence_rejects_it() {
    let history = run_stale_write(Rc::new(MemoryBank::default())).await;
    assert_eq!(Audit::of(&history).unwrap().rejected, 1);
    assert_eq!(violations(&history), []);

    // The accounts are correct in all variants.
    let mut accepted = history.clone();
    let last_stored = history.entries.iter().rev().find_map(|entry| match entry.event {
        Event::Transferred { hold, stored: Stored::Yes } => Some(hold),
        _ => None,
    });
    for entry in &mut accepted.entries {
        if let Event::WriteDelayed { hold } = &mut entry.event {
            *hold = last_stored.unwrap();
        }
    }
    assert_eq!(violations(&accepted), [Rule::Ledger]);

    let mut unanswered = history.clone();
    for entry in &mut unanswered.entries {
        if let Event::Transferred { stored: stored @ Stored::Stale, .. } = &mut entry.event {
            *stored = Stored::Unknown;
        }
    }
    assert_eq!(violations(&unanswered), [Rule::Ledger]);

    let mut never_delayed = history;
    never_delayed.entries.retain(|entry| !matches!(entry.event, Event::WriteDelayed { .. }));
    assert_eq!(violations(&never_delayed), [Rule::Ledger]);
}

#[tokio::test(start_paused = true)]
async fn scripted_stale_write_loses_a_transfer_without_a_fence() {
    let history = run_stale_write(Rc::new(Unfenced::default())).await;
    assert!(Audit::of(&history).unwrap().lost > 0);
    assert_eq!(violations(&history), [Rule::Ledger]);
}
