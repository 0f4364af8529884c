//! Checks that clients report their state truthfully, spare a failing server, and leave nothing behind.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Call, ClientId, Entry, Event, Micros, Outcome, SECOND, micros},
        plan::Setting,
    },
    Excuse, Facts, Finding, Rule,
    faults::Period,
    floods,
    progress::set_back,
    readiness,
};

/// A waiter or a leader can outlast the other calls that a dead node has answered.
const MAX_LATE_RELEASES: usize = 4;
const MAX_GROWTH_KIB: u64 = 32 * 1024;
/// A client's shutdown gives up on a node within this time.
const MAX_SHUTDOWN: Micros = 4 * SECOND;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings: Vec<_> =
        facts.entries().filter_map(|entry| check_entry(facts, entry)).collect();
    findings.extend(readiness::check(facts));
    findings.extend(floods::check(facts));
    findings.extend(growth(facts));
    findings.extend(backlog(facts));
    findings
}

/// Finds a violation that a single entry shows: a permanent error, skipped work, a crash, or
/// requests or locks that remain after the calls have ended.
///
/// A violation that the manual permits is still returned, with the excuse that `unless` attaches.
fn check_entry(facts: &Facts<'_>, entry: &Entry) -> Option<Finding> {
    let client = entry.client;
    let period = Period::new(entry.at.saturating_sub(facts.ttl), entry.at);
    let finding = |rule, text| Finding::new(rule, period, text).of_client(client);

    if let Event::Returned { outcome: Outcome::Rejected(error), .. }
    | Event::Exited { error: Some(error) } = &entry.event
    {
        // `resume` needs the ACL permissions for hashes.
        let is_resume = matches!(entry.event, Event::Returned { call: Call::Resume, .. });
        let lacks_permission = is_resume && facts.history.plan.setting == Setting::NarrowAcl;
        let excuse = lacks_permission.then_some(Excuse::NarrowAcl);
        let text = format!("client {client} failed: {error}");
        return Some(finding(Rule::NoPermanentError, text).unless(excuse));
    }

    if let Event::Returned { call: Call::TryRunAlone, outcome: Outcome::Contended, .. } =
        entry.event
    {
        let text = format!("client {client} skipped its work on a name that no other call used");
        return Some(finding(Rule::WorkIsNotSkipped, text));
    }

    if entry.event == Event::Ceased && should_be_running(facts, client, entry.at) {
        return Some(finding(Rule::NoPermanentError, format!("client {client} crashed")));
    }

    if let Event::Idle { requests: requests @ 1.. } = entry.event {
        let text = format!("client {client} still had {requests} requests or pending releases");
        let is_in_outage = facts.faults.outages(Period::instant(entry.at)).next().is_some();
        return Some(finding(Rule::Cleanup, text).unless(is_in_outage.then_some(Excuse::Outage)));
    }

    if let Event::Leftovers { locks } = &entry.event {
        return leftovers(facts, entry.at, locks);
    }
    None
}

fn should_be_running(facts: &Facts<'_>, client: ClientId, at: Micros) -> bool {
    let was_killed =
        facts.faults.during(Effect::Killed, Period::until(at)).any(|span| span.affects(client));
    let has_stopped = facts.faults.lives.get(&client).is_some_and(|life| life.to <= at);
    !was_killed && !has_stopped
}

/// Reports the `locks` that were still held at `at`, after all calls had ended.
fn leftovers(facts: &Facts<'_>, at: Micros, locks: &[String]) -> Option<Finding> {
    let first_lock = locks.first()?;

    // A key that was abandoned before this time has expired.
    let unexpired_since = at.saturating_sub(micros(facts.history.profile.expiry));

    // A stall can hold back the last request of a client that has died meanwhile, so the faults
    // since the start of that stall count too.
    let mut from = unexpired_since;
    for stall in facts.faults.during(Effect::Stall, Period::new(unexpired_since, at)) {
        from = from.min(stall.from);
    }
    let recent = Period::new(from, at);

    let excuse = if may_leave_a_key(facts, recent) {
        Some(Excuse::ExpiringKey)
    } else {
        set_back(facts, at)
    };
    let text = format!("{locks:?} were still held after all calls had ended");
    Some(Finding::new(Rule::Cleanup, recent, text).of_lock(first_lock).unless(excuse))
}

/// Whether a fault in the period can leave a key that no client releases.
fn may_leave_a_key(facts: &Facts<'_>, period: Period) -> bool {
    let faults = &facts.faults;
    if faults.any(Effect::Killed, period)
        || faults.any(Effect::Reordering, period)
        || faults.any(Effect::LostLocks, period)
    {
        return true;
    }

    // Real servers can execute an abandoned request late, or give a dead holder's lease another TTL.
    let is_real = !facts.history.profile.is_virtual;
    if is_real && faults.leave_no_quorum(faults.during(Effect::Stall, period)) {
        return true;
    }

    // A client that shuts down during an outage gives up on its releases.
    for entry in facts.entries() {
        let is_exit = matches!(entry.event, Event::Exited { .. });
        if is_exit && (period.from..period.to).contains(&entry.at) {
            let shutdown = Period::new(entry.at.saturating_sub(MAX_SHUTDOWN), entry.at);
            if faults.outages(shutdown).any(|outage| outage.affects(entry.client)) {
                return true;
            }
        }
    }
    false
}

/// Compares each client's last sample of its memory with its first.
fn growth(facts: &Facts<'_>) -> Vec<Finding> {
    let mut samples_by_client = BTreeMap::<_, Vec<_>>::new();
    for entry in facts.entries() {
        if let Event::Memory(kib) = entry.event {
            samples_by_client.entry(entry.client).or_default().push((entry.at, kib));
        }
    }

    let mut findings = Vec::new();
    for (client, samples) in samples_by_client {
        let [(from, first), .., (to, last)] = samples[..] else { continue };
        if last > first + MAX_GROWTH_KIB {
            let text = format!("the memory of client {client} grew from {first} KiB to {last} KiB");
            findings
                .push(Finding::new(Rule::Cleanup, Period::new(from, to), text).of_client(client));
        }
    }
    findings
}

/// Finds pending releases that keep accumulating for a dead node.
fn backlog(facts: &Facts<'_>) -> Option<Finding> {
    // On etcd, all members report one count, which includes the releases in progress.
    if !facts.history.profile.is_virtual {
        return None;
    }

    let mut first_samples = BTreeMap::new();
    for entry in facts.entries() {
        let Event::Backlog { node, releases } = entry.event else { continue };
        let (from, first) =
            *first_samples.entry((entry.client, node)).or_insert((entry.at, releases));
        if releases > first + MAX_LATE_RELEASES {
            let text = format!(
                "the pending releases for dead node {node} grew from {first} to {releases}"
            );
            return Some(
                Finding::new(Rule::Cleanup, Period::new(from, entry.at), text)
                    .of_client(entry.client),
            );
        }
    }
    None
}
