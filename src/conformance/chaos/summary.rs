//! Adds up the schedules of a search, and shows which states it never reached.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::{
    check::{Audit, Finding, failed_probes, is_audited},
    exposure,
    history::{Call, Event, History, Micros, Mode, SECOND},
    plan::{Plan, Recipe, Setting},
};

/// The outcomes that a long search must reach, as named in [`Summary::outcomes`].
const EXPECTED: [&str; 39] = [
    "Probe ok",
    "Probe unavailable",
    "Run ok",
    "Run cancelled",
    "TryAcquire ok",
    "TryAcquire contended",
    "AcquireAll ok",
    "AcquireAll cancelled",
    "ManyLocks ok",
    "Permits ok",
    "Permits contended",
    "Permits cancelled",
    "ReadWrite ok",
    "ReadWrite contended",
    "ReadWrite cancelled",
    "Election ok",
    "Tickets ok",
    "Tickets contended",
    "Once ok",
    "Once unchanged",
    "Partitions ok",
    "Revocation ok",
    "PermitSets ok",
    "Downgrade ok",
    "Extend ok",
    "Release ok",
    "Detach ok",
    "Resume ok",
    "Resume gone",
    "PauseJob ok",
    "ResumeJob ok",
    "TriggerJob ok",
    "Schedule run",
    "Triggers run",
    "reader granted",
    "ledger read",
    "hold renewed",
    "hold lost",
    "hold ended",
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub schedules: u64,
    pub time: Micros,
    pub grants: u64,
    /// The grants of a lock that another client requested while it was held.
    pub contended_grants: u64,
    /// The servers and clients that were killed.
    pub kills: u64,
    /// The acknowledged transfers in the ledgers that were audited.
    #[serde(default)]
    pub transfers: usize,
    /// The writes to those ledgers that their fence rejected.
    #[serde(default)]
    pub stale_writes: usize,
    /// The longest time from the end of the faults until every client had a lock, with default settings.
    pub longest_recovery: Micros,
    /// The violations without an excuse.
    pub violations: u64,
    /// The longest time in which a client's probes kept failing, after its first lock.
    pub longest_outage: Micros,
    pub faults: BTreeMap<String, u64>,
    pub outcomes: BTreeMap<String, u64>,
    /// By rule and excuse.
    pub excuses: BTreeMap<String, u64>,
}

impl Summary {
    /// Summarizes one schedule. The declared faults that it never met have a count of zero.
    pub fn new(history: &History, findings: &[Finding]) -> Self {
        let faults = history.declared_faults.iter().map(|name| (name.clone(), 0)).collect();
        let mut summary = Self { schedules: 1, time: history.end(), faults, ..Self::default() };

        for entry in &history.entries {
            if matches!(entry.event, Event::Granted { .. }) || entry.event.is_granted_probe() {
                summary.grants += 1;
            }
            if let Event::FaultBegan { fault, .. } = &entry.event {
                *summary.faults.entry(fault.name.clone()).or_default() += 1;
            }
            if let Some(name) = outcome_name(&history.plan, &entry.event) {
                *summary.outcomes.entry(name).or_default() += 1;
            }
        }

        for Finding { rule, excuse, .. } in findings {
            match excuse {
                Some(excuse) => {
                    *summary.excuses.entry(format!("{rule:?}: {excuse:?}")).or_default() += 1;
                }
                None => summary.violations += 1,
            }
        }

        summary.longest_outage = longest_outage(history);
        summary.contended_grants = exposure::contended_grants(history);
        summary.kills = exposure::kills(history);
        if let Some(audit) = Audit::of(history).filter(|_| is_audited(history)) {
            summary.transfers = audit.acknowledged;
            summary.stale_writes = audit.rejected;
        }

        // Recovery times are compared across schedules, and other settings can change the TTL.
        if history.plan.setting == Setting::Default {
            summary.longest_recovery = exposure::recovery_time(history);
        }
        summary
    }

    pub fn add(&mut self, other: &Self) {
        self.schedules += other.schedules;
        self.time += other.time;
        self.grants += other.grants;
        self.contended_grants += other.contended_grants;
        self.kills += other.kills;
        self.transfers += other.transfers;
        self.stale_writes += other.stale_writes;
        self.longest_recovery = self.longest_recovery.max(other.longest_recovery);
        self.violations += other.violations;
        self.longest_outage = self.longest_outage.max(other.longest_outage);

        add_counts(&mut self.faults, &other.faults);
        add_counts(&mut self.outcomes, &other.outcomes);
        add_counts(&mut self.excuses, &other.excuses);
    }

    /// Returns the declared faults that never occurred.
    pub fn missing_faults(&self) -> impl Iterator<Item = &str> {
        self.faults.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name.as_str())
    }

    /// Returns the expected outcomes that never occurred.
    pub fn missing_outcomes(&self) -> impl Iterator<Item = &str> {
        EXPECTED.into_iter().filter(|key| !self.outcomes.contains_key(*key))
    }

    /// Returns the faults and outcomes that never occurred. A long search must have none.
    pub fn unreached(&self) -> Vec<&str> {
        self.missing_faults().chain(self.missing_outcomes()).collect()
    }
}

/// Returns the key under which [`Summary::outcomes`] counts the event.
fn outcome_name(plan: &Plan, event: &Event) -> Option<String> {
    if let Event::Granted { mode: Mode::Read, .. } = event {
        Some("reader granted".to_owned())
    } else if let Event::ReadTwice { .. } = event {
        Some("ledger read".to_owned())
    } else if let Event::Granted { lock, .. } = event {
        let job = [Recipe::Schedule, Recipe::Triggers]
            .into_iter()
            .find(|job| plan.lock(*job) == *lock)?;
        Some(format!("{job:?} run"))
    } else if let Event::Renewed { .. } = event {
        Some("hold renewed".to_owned())
    } else if let Event::Stalled { .. } = event {
        Some("client stalled".to_owned())
    } else if let Event::Ended { is_lost, .. } = event {
        Some(if *is_lost { "hold lost" } else { "hold ended" }.to_owned())
    } else if let Event::Returned { call: Call::Acquire(recipe), outcome, .. } = event {
        Some(format!("{recipe:?} {}", outcome.name()))
    } else if let Event::Returned { call, outcome, .. } = event {
        Some(format!("{call:?} {}", outcome.name()))
    } else {
        None
    }
}

fn longest_outage(history: &History) -> Micros {
    let first_lock = history.entries.iter().find(|entry| entry.event.is_granted_probe());
    let Some(first_lock) = first_lock else { return 0 };

    let outages = failed_probes(history).into_iter().filter_map(|(_, probes)| {
        let from = probes.first()?.from;
        let to = probes.last()?.to;
        to.checked_sub(from.max(first_lock.at))
    });
    outages.max().unwrap_or_default()
}

fn add_counts(sums: &mut BTreeMap<String, u64>, counts: &BTreeMap<String, u64>) {
    for (key, count) in counts {
        *sums.entry(key.clone()).or_default() += count;
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { schedules, grants, violations, .. } = self;
        let seconds = self.time / SECOND;
        let outage = self.longest_outage.div_ceil(SECOND);
        write!(
            f,
            "{schedules} schedules, {seconds} s, {grants} grants, {violations} violations, \
             longest outage {outage} s"
        )?;

        let Self { contended_grants, kills, transfers, stale_writes, .. } = self;
        write!(
            f,
            "\n  exposure: {contended_grants} contended grants, {kills} kills, \
             {transfers} audited transfers, {stale_writes} stale writes rejected"
        )?;

        let tables = [&self.faults, &self.outcomes, &self.excuses];
        for (title, counts) in ["faults", "outcomes", "excused"].into_iter().zip(tables) {
            let counts: Vec<_> =
                counts.iter().map(|(key, count)| format!("{key} {count}")).collect();
            write!(
                f,
                "\n  {title}: {}",
                if counts.is_empty() { "none".into() } else { counts.join(", ") }
            )?;
        }
        Ok(())
    }
}
