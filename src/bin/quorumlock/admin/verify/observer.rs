//! Watches the nodes and this process during a test, and prints what changes.

use std::{
    cell::RefCell,
    future::pending,
    io::{self, IsTerminal},
    time::Duration,
};

use quorumlock::Locker;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::observations::Observations;
use crate::{output::failure::note, settings::servers::Fleet};

/// A timer of this length that fires as much too late counts as a stall.
const TICK: Duration = Duration::from_millis(50);

pub(super) struct Observer {
    started: Instant,
    pub(super) seen: RefCell<Observations>,
}

impl Observer {
    /// Starts the test's clock.
    pub(super) fn new(fleet: &Fleet, locker: &Locker) -> Self {
        let node_names: Vec<_> = locker.nodes().iter().map(|node| node.node.to_string()).collect();
        let seen = Observations {
            node_count: node_names.len(),
            node_names,
            is_sharded: locker.shards().len() > 1,
            is_redis: fleet.is_redis(),
            ..Observations::default()
        };
        Self { started: Instant::now(), seen: RefCell::new(seen) }
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Observes the nodes through `locker`. Only returns after a permanent error.
    pub(super) async fn run(&self, locker: &Locker) {
        tokio::select! {
            // The progress line must include a stall that has just ended.
            biased;
            never = self.detect_stalls() => never,
            never = self.watch_nodes(locker) => never,
            never = self.show_progress() => never,
            () = self.permanent_error() => {}
        }
    }

    async fn detect_stalls(&self) -> ! {
        loop {
            let due = self.now().saturating_add(TICK);
            sleep(TICK).await;

            let now = self.now();
            if now.saturating_sub(due) > TICK {
                self.seen.borrow_mut().stalls.push(due..now);
            }
        }
    }

    async fn watch_nodes(&self, locker: &Locker) -> ! {
        let nodes = locker.nodes();
        let mut changes = locker.node_events();
        while let Some(status) = changes.next().await {
            let index = nodes.iter().position(|node| node.node == status.node).unwrap_or_default();
            if let Some(event) = self.seen.borrow_mut().node_reported(index, &status, self.now()) {
                note(&event.to_string());
            }
        }
        pending().await
    }

    async fn show_progress(&self) -> ! {
        let seconds = if io::stderr().is_terminal() { 1 } else { 5 };
        let mut ticks = interval(Duration::from_secs(seconds));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks.reset();
        loop {
            ticks.tick().await;
            note(&self.seen.borrow().progress(self.now()));
        }
    }

    async fn permanent_error(&self) {
        while self.seen.borrow().permanent_error.is_none() {
            sleep(TICK).await;
        }
    }
}
