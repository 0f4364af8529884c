//! Audits the ledger. The result depends on no timestamp and no hold, and has no excuses.
//!
//! The accounts must also not change during a successful read. The fence keeps out every earlier
//! writer. Only the lock keeps out a later one, so that has the excuses of an overlap.
//!
//! Only a repeated token can get past the fence. A schedule is therefore not audited if it has a fault
//! after which the manual lets tokens repeat, which is one with [`Effect::UndetectedLoss`].

use std::{collections::BTreeMap, fmt};

use super::{
    super::{
        fault::Effect,
        history::{Account, Entry, Event, History, Id, Stored},
        plan::Recipe,
    },
    Excuse, Facts, Finding, Hold, Rule,
    exclusion::{excuse_overlap, excuse_stale_token},
    faults::Period,
};

/// A comparison of the final accounts with the replies that the clients received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    pub acknowledged: usize,
    /// The writes that the fence rejected.
    pub rejected: usize,
    /// The acknowledged transfers that are missing from an account.
    pub lost: usize,
    /// The other transfers that are stored in part, more than once, or despite their rejection.
    pub invalid: usize,
    /// The change in the total of the balances.
    pub difference: i64,
}

impl Audit {
    /// A transfer without a definite reply may be stored or not.
    pub fn new(replies: impl IntoIterator<Item = (Id, Stored)>, accounts: &[Account]) -> Self {
        let opening_balance = Account::default().balance;
        let difference = accounts.iter().map(|account| account.balance - opening_balance).sum();
        let mut audit = Self { difference, ..Self::default() };

        // A transfer is stored once if it has two entries: one in each of its accounts.
        let mut entries = BTreeMap::<&str, usize>::new();
        for name in accounts.iter().flat_map(|account| account.journal.split_whitespace()) {
            *entries.entry(name).or_default() += 1;
        }

        // A transfer that counts as lost or invalid here leaves `entries`, so that it counts once.
        for (transfer, stored) in replies {
            let name = Account::transfer_name(transfer);
            let count = entries.get(name.as_str()).copied().unwrap_or_default();
            match stored {
                Stored::Yes if count < 2 => {
                    audit.acknowledged += 1;
                    audit.lost += 1;
                    entries.remove(name.as_str());
                }
                Stored::Yes => audit.acknowledged += 1,
                Stored::Stale => {
                    audit.rejected += 1;
                    let was_stored = entries.remove(name.as_str()).is_some();
                    if was_stored {
                        audit.invalid += 1;
                    }
                }
                Stored::Unknown => {}
            }
        }

        // The remaining transfers are invalid if they are stored in part, or more than once.
        audit.invalid += entries.values().filter(|count| **count != 2).count();
        audit
    }

    /// Audits the ledger of a history. Returns `None` if the history lacks the final accounts.
    pub fn of(history: &History) -> Option<Self> {
        let mut replies = Vec::new();
        let mut final_accounts = None;
        for entry in &history.entries {
            if let Event::Transferred { hold, stored } = entry.event {
                replies.push((hold, stored));
            } else if let Event::Audited(accounts) = &entry.event {
                final_accounts.get_or_insert(accounts);
            }
        }
        Some(Self::new(replies, final_accounts?))
    }

    pub fn is_correct(&self) -> bool {
        self.lost == 0 && self.invalid == 0 && self.difference == 0
    }
}

impl fmt::Display for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, lost, invalid, difference, .. } = self;
        write!(f, "{acknowledged} transfers acknowledged, {lost} lost, ")?;
        if *invalid > 0 {
            write!(f, "{invalid} stored wrongly, ")?;
        }
        if *difference == 0 {
            write!(f, "total unchanged")
        } else {
            write!(f, "total changed by {difference:+}")
        }
    }
}

/// Whether the schedule has a ledger, and no fault that lets tokens repeat.
pub(in super::super) fn is_audited(history: &History) -> bool {
    let may_repeat_tokens = history.entries.iter().any(|entry| {
        matches!(&entry.event, Event::FaultBegan { fault, .. } if fault.has(Effect::UndetectedLoss))
    });
    history.plan.recipes.contains(&Recipe::Ledger) && !may_repeat_tokens
}

/// Returns the step at which the scripted stale write failed, if the plan has one.
fn stale_write_failure(history: &History) -> Option<&'static str> {
    if !history.plan.is_stale_write() {
        return None;
    }
    let is_delay = |entry: &Entry| matches!(entry.event, Event::WriteDelayed { .. });
    let Some(start) = history.entries.iter().position(is_delay) else {
        return Some("no holder delayed its write, so the fence is untested");
    };
    let delayed = history.entries[start].event.hold();

    let mut has_passed_on = false;
    for entry in &history.entries[start..] {
        let Event::Transferred { hold, stored } = entry.event else { continue };
        if Some(hold) != delayed {
            has_passed_on = true;
            continue;
        }
        match stored {
            Stored::Stale => return None,
            Stored::Yes if has_passed_on => return Some("the fence accepted the stale write"),
            Stored::Yes => return Some("the lock never passed on, so the fence is untested"),
            Stored::Unknown => break,
        }
    }
    Some("the stale write got no reply, so the fence is untested")
}

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    if !is_audited(facts.history) {
        return Vec::new();
    }
    let mut findings = changed_reads(facts);
    findings.extend(audit(facts.history));
    findings
}

/// Finds the transfers that were stored during a successful read.
fn changed_reads(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in facts.entries() {
        let Event::ReadTwice { hold, changed_by } = &entry.event else { continue };
        let Some(reader) = facts.hold(*hold) else { continue };
        for transfer in changed_by {
            let excuse =
                facts.hold(*transfer).and_then(|writer| excuse_change(facts, reader, writer));
            let text = format!("transfer {transfer:?} was stored while {hold:?} read the accounts");
            let finding =
                Finding::new(Rule::Ledger, Period::new(reader.requested_at, entry.at), text);
            findings.push(finding.of_lock(reader.lock).unless(excuse));
        }
    }
    findings
}

/// Returns the excuse, if any, for a transfer of `writer` between the two reads of `reader`.
fn excuse_change(facts: &Facts<'_>, reader: &Hold<'_>, writer: &Hold<'_>) -> Option<Excuse> {
    // The fence must reject a smaller token, whatever has happened to the lock.
    if writer.token < reader.token {
        return None;
    }

    let first_requested_at = reader.requested_at.min(writer.requested_at);
    let period = Period::new(first_requested_at, reader.granted_at.max(writer.granted_at));
    if writer.granted_at < reader.granted_at {
        excuse_stale_token(facts, writer, reader, period)
    } else {
        excuse_overlap(facts, &[reader], writer, period)
    }
}

fn audit(history: &History) -> Option<Finding> {
    let text = match Audit::of(history) {
        Some(audit) if !audit.is_correct() => audit.to_string(),
        Some(_) => stale_write_failure(history)?.to_owned(),
        None => "the accounts could not be read".to_owned(),
    };
    let finding = Finding::new(Rule::Ledger, Period::until(history.end()), text);
    Some(finding.of_lock(&history.plan.lock(Recipe::Ledger)))
}
