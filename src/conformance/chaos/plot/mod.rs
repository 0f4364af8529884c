//! Draws a history as an SVG timeline. This file fills the [rows](row), and [`svg`] writes them.

mod row;
mod svg;

use std::collections::{BTreeMap, BTreeSet};

use self::row::{Lane, Mark, Paint, Scale, Section, colour};
use super::{
    check::{Faults, Finding, failed_probes, holds},
    fault::Fault,
    history::{Call, ClientId, Event, History, Micros, Mode, Outcome, SECOND},
    plan::Recipe,
};

/// The longest pause between two probes of a running client.
const PROBE_INTERVAL: Micros = 2 * SECOND;

/// Returns a self-contained SVG image of the faults, holds, probes and unexcused findings.
pub fn timeline(history: &History, findings: &[Finding]) -> String {
    let scale = Scale { end: history.end() };
    let violations: Vec<_> = findings.iter().filter(|finding| finding.excuse.is_none()).collect();

    // The image has five sections of rows. `fault_bands` are the periods to shade behind them all.
    let (faults, fault_bands) = faults(history, scale);
    let mut rules = Section::new("Violations");
    let mut locks = locks(history, &violations, scale);
    let mut probes = probes(history, scale);

    // Mark each violation in its rule's row, and in the row of its lock or else its client.
    let top_lane = 0;
    for Finding { rule, to: ended_at, lock, client, .. } in &violations {
        let x = scale.x(*ended_at);
        rules.row(&format!("{rule:?}")).mark(Mark::Violation, top_lane, x);
        if let Some(lock) = lock {
            locks.row(short_name(history, lock)).mark(Mark::Violation, top_lane, x);
        } else if let Some(client) = client {
            probes.row(&client_name(*client)).mark(Mark::Violation, top_lane, x);
        }
    }

    let title = format!(
        "{}, seed {}, TTL {:?}: {} violation{}",
        history.profile.name,
        history.plan.seed,
        history.plan.ttl,
        violations.len(),
        if violations.len() == 1 { "" } else { "s" }
    );
    let highest_client_id =
        history.entries.iter().map(|entry| entry.client).max().unwrap_or_default();
    let sections = [rules, faults, summary(history, scale), locks, probes];
    svg::document(&title, scale, highest_client_id, &fault_bands, &sections)
}

fn short_name<'a>(history: &History, lock: &'a str) -> &'a str {
    lock.trim_prefix(&history.plan.prefix)
}

fn client_name(client: ClientId) -> String {
    format!("client {client}")
}

/// Returns a row for each kind of fault, and the union of all faults.
fn faults(history: &History, scale: Scale) -> (Section, Lane) {
    let mut section = Section::new("Faults");
    let mut bands = Lane::default();

    for span in Faults::new(history).spans {
        let name = if span.is_observed() { "client stall" } else { &span.fault.name };
        let row = section.row(name);
        let pixels = scale.pixels(span.from, span.to);

        // A caption must fit its bar, and must not start within an earlier one.
        let caption = target(history, &span.fault);
        let is_hidden = row.lane(0).runs().any(|(run, _)| run.contains(&pixels.start));
        if !is_hidden && !caption.is_empty() && svg::text_width(&caption) < pixels.len() {
            row.captions.insert(pixels.start, caption);
        }

        row.lane(0).paint(pixels.clone(), Paint::Fault);
        bands.paint(pixels, Paint::Fault);
    }
    (section, bands)
}

fn target(history: &History, fault: &Fault) -> String {
    let nodes: Vec<_> = fault.nodes.iter().map(ToString::to_string).collect();
    match (fault.client, &fault.lock, nodes.len()) {
        (Some(client), ..) => client_name(client),
        (_, Some(lock), _) => short_name(history, lock).to_owned(),
        (.., count) if count == 0 || history.profile.nodes == 1 => String::new(),
        (.., 1) => format!("node {}", nodes[0]),
        _ => format!("nodes {}", nodes.join(", ")),
    }
}

fn outages(history: &History) -> impl Iterator<Item = (ClientId, Micros, Micros)> {
    let series = failed_probes(history).into_iter();
    series.filter_map(|(client, probes)| Some((client, probes.first()?.from, probes.last()?.to)))
}

/// Returns a row for the overlaps of any lock, even excused ones, and one for the outages of any client.
fn summary(history: &History, scale: Scale) -> Section {
    let mut section = Section::new("Summary");

    let row = section.row("two holders");
    let mut held_until = BTreeMap::new();
    for hold in holds(history).iter().filter(|hold| hold.mode == Mode::Exclusive) {
        let until = held_until.entry(hold.lock).or_default();
        if hold.granted_at < *until {
            let pixels = scale.pixels(hold.granted_at, hold.held_until.min(*until));
            row.lane(0).paint(pixels, Paint::Overlap);
        }
        *until = hold.held_until.max(*until);
    }
    if row.lanes.is_empty() {
        row.note = Some("never");
    }

    let row = section.row("outage of a client");
    for (_, from, to) in outages(history) {
        row.lane(0).paint(scale.pixels(from, to), Paint::Outage);
    }
    let runs: Vec<_> = row.lane(0).runs().collect();
    for (pixels, _) in runs {
        let caption = format!("{} s", scale.seconds(&pixels));
        if svg::text_width(&caption) < pixels.len() {
            row.captions.insert(pixels.start, caption);
        }
    }
    section
}

/// Returns the index of the recipe whose clients contend for the lock.
fn recipe_index(history: &History, lock: &str) -> Option<usize> {
    Recipe::ALL.into_iter().chain([Recipe::Ledger]).chain(Recipe::EXTRA).position(|recipe| {
        let suffix = recipe.lock().and_then(|name| short_name(history, lock).strip_prefix(name));
        suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('-'))
    })
}

/// Returns a row for each lock that is contended or has a violation. Its bars show when the lock
/// was held or detached.
fn locks(history: &History, violations: &[&Finding], scale: Scale) -> Section {
    let holds = holds(history);
    let violated: BTreeSet<_> = violations.iter().filter_map(|one| one.lock.as_deref()).collect();
    let mut shown: BTreeSet<_> = holds.iter().map(|hold| hold.lock).collect();
    // Only the locks for which a recipe's clients contend have a recipe index.
    shown.retain(|lock| recipe_index(history, lock).is_some() || violated.contains(lock));

    let mut section = empty_lock_rows(history, &shown);

    for (lock, from, to) in tickets(history) {
        let row = section.row(short_name(history, lock));
        row.lane(0).paint(scale.pixels(from, to), Paint::Detached);
    }

    for hold in holds.iter().filter(|hold| shown.contains(hold.lock)) {
        let row = section.row(short_name(history, hold.lock));
        let colour = colour(hold.client());

        // Overlapping holds are stacked in the lanes of a row. Readers leave lane 0 to the writers.
        let (first_lane, paint) = match hold.mode {
            Mode::Exclusive => (0, Paint::Exclusive(colour)),
            Mode::Read => (1, Paint::Shared(colour)),
            Mode::Permit(_) => (0, Paint::Shared(colour)),
        };

        let lane = row.stack(first_lane, hold.granted_at, hold.held_until);
        row.lane(lane).paint(scale.pixels(hold.granted_at, hold.held_until), paint);
        if let Some(lost) = hold.lost {
            row.mark(Mark::Lost, lane, scale.x(lost));
        }
    }
    section
}

/// Returns an empty row for each lock, in the order of the recipes. Locks of no recipe come last.
fn empty_lock_rows(history: &History, locks: &BTreeSet<&str>) -> Section {
    let mut order = Vec::from_iter(locks);
    order.sort_by_key(|lock| recipe_index(history, lock).unwrap_or(usize::MAX));

    let mut section = Section::new("Locks");
    for lock in order {
        // `row` creates a row on first use.
        section.row(short_name(history, lock));
    }
    section
}

/// Returns each ticket's lock and period, which ends with its expiry or the lock's next grant.
fn tickets(history: &History) -> Vec<(&str, Micros, Micros)> {
    let mut tickets = Vec::new();
    let mut locks = BTreeMap::new();
    let mut open = BTreeMap::<&str, (Micros, Micros)>::new();
    for entry in &history.entries {
        if let Event::Granted { hold, lock, .. } = &entry.event {
            locks.insert(hold, &**lock);
            let ticket = open.remove(&**lock);
            tickets.extend(ticket.map(|(from, until)| (&**lock, from, entry.at.min(until))));
        } else if let Event::Detached { hold, until, .. } = &entry.event {
            open.extend(locks.get(hold).map(|lock| (*lock, (entry.at, *until))));
        }
    }
    tickets.extend(open.into_iter().map(|(lock, (from, until))| (lock, from, until)));
    tickets
}

/// Returns a row per client that shows when its probes, which acquire new names, succeeded and
/// failed.
fn probes(history: &History, scale: Scale) -> Section {
    let mut section = Section::new("New names");
    // Per client, when its latest probe ended, if that probe succeeded.
    let mut last_success = BTreeMap::new();
    for entry in &history.entries {
        let client = entry.client;
        if let Event::Started { .. } = entry.event {
            // A client gets a row even if it never completes a probe.
            section.row(&client_name(client));
        } else if let Event::Returned { call: Call::Acquire(Recipe::Probe), since, outcome } =
            &entry.event
        {
            if *outcome != Outcome::Ok {
                last_success.remove(&client);
                continue;
            }

            // Consecutive successes form one bar, unless their gap exceeds the probe interval by
            // more than 10%.
            let max_gap = PROBE_INTERVAL * 11 / 10;
            let bar_start = match last_success.get(&client) {
                Some(&previous_end) if *since <= previous_end + max_gap => previous_end,
                _ => *since,
            };
            let pixels = scale.pixels(bar_start, entry.at);
            let row = section.row(&client_name(client));
            row.lane(0).paint(pixels, Paint::Exclusive(colour(client)));
            last_success.insert(client, entry.at);
        }
    }

    // Failures come last, so that successes in the same pixel do not hide them.
    for (client, from, to) in outages(history) {
        section.row(&client_name(client)).lane(0).paint(scale.pixels(from, to), Paint::Failed);
    }
    section
}

#[cfg(test)]
mod tests;
