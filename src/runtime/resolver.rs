//! Looks up the host names of one client.
//!
//! The system's resolver cannot be cancelled, and needs 5 s to give up on an unresponsive name
//! server, which is longer than a connection attempt may take. A lookup therefore outlives the
//! attempt that started it, and the next attempt takes it over. A failed lookup never falls back to
//! an earlier answer, whose address may belong to a former master.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::clock::{Clock, Moment};

/// A lookup that takes this long is slow, and another one may start beside it.
const SLOW: Duration = Duration::from_secs(1);
/// The limit for concurrent lookups of one name, each of which blocks a thread.
const MAX_RUNNING: usize = 5;
/// How long the answer to a slow lookup remains available. This covers the pause between two attempts.
const HAND_OVER: Duration = Duration::from_secs(2);

/// A host name and a port.
type Name = (String, u16);
type Addresses = Result<Vec<SocketAddr>, String>;

#[derive(Debug, Default)]
pub(crate) struct Resolver {
    names: Mutex<BTreeMap<Name, Lookups>>,
    answered: Notify,
}

/// The lookups of one name.
#[derive(Debug, Default)]
struct Lookups {
    /// The start of each unfinished lookup, oldest first.
    running: Vec<Moment>,
    latest: Option<Answer>,
}

#[derive(Debug)]
struct Answer {
    addresses: Addresses,
    started: Moment,
    received: Moment,
}

impl Answer {
    fn was_slow(&self) -> bool {
        self.received.since(self.started) >= SLOW
    }
}

impl Lookups {
    /// Returns the answer for a call that began at `called`, if it has arrived.
    fn answer_for(&self, called: Moment) -> Option<&Addresses> {
        let answer = self.latest.as_ref()?;
        let is_handed_over = answer.was_slow() && answer.addresses.is_ok();
        let lifetime = if is_handed_over { HAND_OVER } else { Duration::ZERO };
        (called <= answer.received.plus(lifetime)).then_some(&answer.addresses)
    }

    /// The intervals grow, so that a brief outage of the name servers does not use up the limit.
    fn may_start(&self, now: Moment) -> bool {
        let Some(newest) = self.running.last() else { return true };
        let interval = SLOW.saturating_mul(self.running.len().try_into().unwrap_or(u32::MAX));
        self.running.len() < MAX_RUNNING && now.since(*newest) >= interval
    }

    fn finish(&mut self, answer: Answer) {
        self.running.retain(|started| *started != answer.started);
        let is_overtaken = self.latest.as_ref().is_some_and(|other| other.started > answer.started);
        if !is_overtaken {
            self.latest = Some(answer);
        }
    }

    fn is_slow(&self, now: Moment) -> bool {
        if self.latest.as_ref().is_some_and(Answer::was_slow) {
            return true;
        }

        let latest_start = self.latest.as_ref().map(|answer| answer.started);
        let mut not_overtaken = self
            .running
            .iter()
            .filter(|started| latest_start.is_none_or(|latest| **started > latest));
        not_overtaken.any(|started| now.since(*started) >= SLOW)
    }
}

impl Resolver {
    /// Returns the addresses of a host. Cancel safe.
    pub(crate) async fn lookup(self: &Arc<Self>, host: &str, port: u16) -> Addresses {
        let name = (host.to_owned(), port);
        let called = Clock::System.now();
        loop {
            let answered = self.answered.notified();
            if let Some(addresses) = self.answer_or_start(&name, called) {
                return addresses
                    .map_err(|cause| format!("the DNS lookup of {host} failed: {cause}"));
            }
            tokio::time::timeout(SLOW, answered).await.ok();
        }
    }

    /// Whether the latest lookup of any name was slow, or a running one is.
    pub(crate) fn is_slow(&self) -> bool {
        self.names.lock().values().any(|lookups| lookups.is_slow(Clock::System.now()))
    }

    /// Like [`is_slow`](Self::is_slow), but also counts a stuck lookup that a quick one has overtaken.
    pub(crate) fn has_caused_delay(&self) -> bool {
        let is_stuck = |started: &Moment| Clock::System.now().since(*started) >= SLOW;
        self.is_slow() || self.names.lock().values().any(|name| name.running.iter().any(is_stuck))
    }

    /// Explains the timeout of a connection attempt that took `limit`, if a lookup of `host` used
    /// most of that time.
    pub(crate) fn explain_timeout(&self, host: &str, port: u16, limit: Duration) -> Option<String> {
        let names = self.names.lock();
        let lookups = names.get(&(host.to_owned(), port))?;
        let running_for = lookups.running.first().map(|at| Clock::System.now().since(*at));
        let took = lookups.latest.as_ref().map(|answer| answer.received.since(answer.started));

        let longest = running_for.max(took)?;
        if longest > limit.div_f64(2.0) { Some(too_slow(host)) } else { None }
    }

    fn answer_or_start(self: &Arc<Self>, name: &Name, called: Moment) -> Option<Addresses> {
        let mut names = self.names.lock();
        let lookups = names.entry(name.clone()).or_default();
        if let Some(addresses) = lookups.answer_for(called) {
            return Some(addresses.clone());
        }

        let now = Clock::System.now();
        if lookups.may_start(now) {
            match Arc::clone(self).start(name.clone(), now) {
                Ok(()) => lookups.running.push(now),
                Err(error) => return Some(Err(error.to_string())),
            }
        }
        None
    }

    /// Uses a detached thread, because a blocking task would delay the shutdown of its runtime.
    fn start(self: Arc<Self>, name: Name, started: Moment) -> io::Result<()> {
        let builder = thread::Builder::new().name("quorumlock-dns".to_owned());
        builder.spawn(move || {
            let addresses = name.to_socket_addrs().map(Vec::from_iter).map_err(|e| e.to_string());
            let answer = Answer { addresses, started, received: Clock::System.now() };
            self.names.lock().entry(name).or_default().finish(answer);
            self.answered.notify_waiters();
        })?;
        Ok(())
    }
}

pub(super) fn too_slow(host: &str) -> String {
    format!("the DNS lookup of {host} is too slow; check the name servers")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus(Duration::from_millis(ms))
    }

    fn answer(started: u64, received: u64) -> Answer {
        Answer { addresses: Ok(Vec::new()), started: at(started), received: at(received) }
    }

    #[test]
    fn only_a_slow_answer_outlasts_its_callers() {
        let mut lookups = Lookups::default();
        lookups.finish(answer(0, 10));
        assert!(lookups.answer_for(at(5)).is_some());
        assert!(lookups.answer_for(at(11)).is_none());

        lookups.finish(answer(1_000, 6_000));
        assert!(lookups.answer_for(at(8_000)).is_some());
        assert!(lookups.answer_for(at(8_001)).is_none());

        lookups.finish(Answer { addresses: Err(String::new()), ..answer(9_000, 19_000) });
        assert!(lookups.answer_for(at(19_001)).is_none());
    }

    #[test]
    fn overtaken_answer_is_discarded() {
        let mut lookups = Lookups::default();
        lookups.finish(answer(1_000, 1_010));
        lookups.finish(answer(0, 5_000));
        assert!(lookups.answer_for(at(5_000)).is_none());
    }

    #[test]
    fn quick_answer_outweighs_a_stuck_lookup() {
        let mut lookups = Lookups { running: vec![at(0)], latest: None };
        assert!(lookups.is_slow(at(3_000)));
        lookups.finish(answer(3_000, 3_010));
        assert!(!lookups.is_slow(at(4_000)));
    }

    #[test]
    fn concurrent_lookups_are_bounded() {
        let mut lookups = Lookups { running: vec![at(0)], latest: None };
        assert!(!lookups.may_start(at(999)));
        assert!(lookups.may_start(at(1_000)));

        lookups.running.push(at(1_000));
        assert!(!lookups.may_start(at(2_999)));
        assert!(lookups.may_start(at(3_000)));

        lookups.running.extend([3_000, 6_000, 10_000].map(at));
        assert!(!lookups.may_start(at(60_000)));
        lookups.finish(answer(0, 60_000));
        assert!(lookups.may_start(at(60_000)));
    }
}
