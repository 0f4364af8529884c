//! Follows the history while the clients write it.

use std::{
    cell::{Ref, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};

use quorumlock::conformance::chaos::{
    Call, Entry, Event, Id, Launcher, Micros, Outcome, Process, Recipe, workload::Role,
};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
    time::sleep,
};

use super::super::report::Report;

#[derive(Default)]
pub(super) struct Tally {
    pub(super) grants: u64,
    pub(super) lost: BTreeSet<Id>,
    /// Measures outages in the same way as without `--all`.
    pub(super) probes: Report,
    pub(super) permanent_error: Option<String>,
}

impl Tally {
    fn observe(&mut self, Entry { at, client, event }: &Entry, probe_pause: Duration) {
        let mut is_grant = matches!(event, Event::Granted { .. });
        if let Event::Returned { call: Call::Acquire(Recipe::Probe), since, outcome } = event {
            is_grant = *outcome == Outcome::Ok;
            let [since, at] = [*since, *at].map(Duration::from_micros);
            let client = usize::try_from(*client).unwrap_or_default();
            self.probes.probed(client, since, at, is_grant);
            self.probes.expect_probe(client, at.saturating_add(probe_pause));
        }
        self.grants = self.grants.saturating_add(is_grant.into());
        if let Event::Ended { hold, is_lost: true } | Event::LostAtRelease { hold } = event {
            self.lost.insert(*hold);
        } else if let Event::Returned { outcome: Outcome::Rejected(error), .. }
        | Event::Exited { error: Some(error) } = event
        {
            self.permanent_error.get_or_insert_with(|| error.clone());
        }
    }
}

/// A launcher that tallies the entries of its clients.
pub(super) struct Monitor<L> {
    launcher: L,
    tally: Rc<RefCell<Tally>>,
}

impl<L: Launcher> Monitor<L> {
    pub(super) fn new(launcher: L) -> Self {
        Self { launcher, tally: Rc::default() }
    }

    pub(super) fn tally(&self) -> Ref<'_, Tally> {
        self.tally.borrow()
    }

    pub(super) fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now())
    }

    pub(super) fn progress(&self) -> String {
        let (Tally { grants, lost, probes, .. }, now) = (&*self.tally(), self.elapsed());
        let state = if probes.current_outage(now).is_none() { "available" } else { "UNAVAILABLE" };
        format!("{}s: {state}; grants {grants}, lost locks {}", now.as_secs(), lost.len())
    }

    /// Waits until a call has failed with an error that retries cannot fix.
    pub(super) async fn permanent_error(&self) {
        while self.tally().permanent_error.is_none() {
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl<L: Launcher> Launcher for Monitor<L> {
    fn now(&self) -> Micros {
        self.launcher.now()
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        let ((sender, mut entries), tally) = (unbounded_channel(), Rc::clone(&self.tally));
        let probe_pause = role.plan.probe_pause();
        // The run's `LocalSet` owns the task.
        drop(spawn_local(async move {
            while let Some(entry) = entries.recv().await {
                tally.borrow_mut().observe(&entry, probe_pause);
                history.send(entry).ok();
            }
        }));
        self.launcher.launch(role, sender)
    }

    fn has_processes(&self) -> bool {
        self.launcher.has_processes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_after_a_probe_is_an_outage() {
        let (mut tally, seconds) = (Tally::default(), Duration::from_secs);
        let event =
            Event::Returned { call: Call::Acquire(Recipe::Probe), since: 0, outcome: Outcome::Ok };
        tally.observe(&Entry { at: 0, client: 1, event }, seconds(1));
        assert_eq!(tally.probes.current_outage(seconds(2)), None);
        assert_eq!(tally.probes.current_outage(seconds(5)), Some(seconds(4)));
    }
}
