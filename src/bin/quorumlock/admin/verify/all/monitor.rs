//! Follows the history while the clients write it.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use quorumlock::conformance::chaos::{
    Call, Entry, Event, Id, Launcher, Micros, Outcome, Process, Recipe, workload::Role,
};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
};

use super::super::{observations::Observations, observer::Observer};

/// A launcher that reports the entries of its clients to the observer.
pub(super) struct Monitor<L> {
    pub(super) launcher: L,
    pub(super) observer: Rc<Observer>,
}

impl<L: Launcher> Launcher for Monitor<L> {
    fn now(&self) -> Micros {
        self.launcher.now()
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        let (sender, mut entries) = unbounded_channel();
        let observer = Rc::clone(&self.observer);
        let mut tally = Tally { probe_pause: role.plan.probe_pause(), lost: BTreeSet::new() };

        // The run's `LocalSet` owns the task.
        drop(spawn_local(async move {
            while let Some(entry) = entries.recv().await {
                tally.record(&entry, &mut observer.seen.borrow_mut());
                history.send(entry).ok();
            }
        }));
        self.launcher.launch(role, sender)
    }

    fn has_processes(&self) -> bool {
        self.launcher.has_processes()
    }
}

/// Turns the entries of one client into observations.
struct Tally {
    probe_pause: Duration,
    /// Both a guard and its release can report the same loss.
    lost: BTreeSet<Id>,
}

impl Tally {
    fn record(&mut self, Entry { at, client, event }: &Entry, seen: &mut Observations) {
        let at = Duration::from_micros(*at);
        let mut is_grant = matches!(event, Event::Granted { .. });
        if let Event::Returned { call: Call::Acquire(Recipe::Probe), since, outcome } = event {
            is_grant = *outcome == Outcome::Ok;
            // The plain workload numbers its probes upwards from zero, one for each shard.
            let client = usize::MAX.saturating_sub(usize::try_from(*client).unwrap_or_default());
            let call = Duration::from_micros(*since)..at;
            seen.probes.record(client, call, error_of(outcome), self.probe_pause);
        }
        seen.grants = seen.grants.saturating_add(is_grant.into());

        if let Event::Ended { hold, is_lost: true } | Event::LostAtRelease { hold } = event {
            if self.lost.insert(*hold) {
                seen.losses.push(at);
            }
        } else if let Event::Returned { outcome: Outcome::Rejected(error), .. }
        | Event::Exited { error: Some(error) } = event
        {
            seen.permanent_error.get_or_insert_with(|| error.clone());
        }
    }
}

fn error_of(outcome: &Outcome) -> Option<String> {
    if let Outcome::Unavailable(error) | Outcome::Rejected(error) = outcome {
        return Some(error.clone());
    }
    (*outcome != Outcome::Ok).then(|| outcome.name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_after_a_probe_is_an_outage() {
        let seconds = Duration::from_secs;
        let mut seen = Observations::default();
        let mut tally = Tally { probe_pause: seconds(1), lost: BTreeSet::new() };
        let event =
            Event::Returned { call: Call::Acquire(Recipe::Probe), since: 0, outcome: Outcome::Ok };

        tally.record(&Entry { at: 0, client: 1, event }, &mut seen);
        assert_eq!(seen.probes.longest_outage(seconds(2)), seconds(0));
        assert_eq!(seen.probes.longest_outage(seconds(5)), seconds(4));
    }
}
