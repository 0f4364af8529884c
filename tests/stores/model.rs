//! A store in virtual time, with scripted or random faults, failovers, and defects that break one rule each.

use std::{
    collections::{BTreeMap, VecDeque},
    future::pending,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorumlock::{
    Locker, LockerBuilder,
    sim::{SimClient, SimCluster},
    store::{Entry, Health, Kind, Probe, Profile, Result, Store, StoreError, Stored},
};
use rand::{RngExt, rngs::StdRng};
use tokio::time::{Instant, sleep};

use crate::support::timing::{MS, SECOND, SECS};

pub(crate) const TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// Fails without an effect.
    LoseRequest,
    /// Takes effect and fails.
    LoseReply,
    /// Fails at once, and takes effect after this long.
    Late(Duration),
    /// Succeeds, and is repeated after this long.
    Duplicate(Duration),
    SlowRequest(Duration),
    /// Another client writes first.
    Conflict,
    SlowReply(Duration),
    /// Fails without an effect, with this `Retry-After`.
    Throttle(Duration),
    Reject,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Defect {
    StaleReads,
    TruncatedList,
    UnconditionalUpdate,
    UpdateRecreates,
    SlowDeletion,
    UnconditionalSweep,
    SweepResetsVersions,
    FixedQuarantine,
    Panics,
    VersionsRestart,
    HugeVersions,
    AgeRoundedUp,
    NeverExpires,
    EarlyExpiry,
    NoQuarantine,
    ConstantGeneration,
    IgnoresCase,
    FailureIsConflict,
    LeaksTransaction,
}

type Slots = BTreeMap<String, (Entry, u64, Instant)>;

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct State {
    pub(crate) slots: Slots,
    pub(crate) defect: Option<Defect>,
    /// Draws a fault for this share of the calls.
    pub(crate) chaos: Option<(StdRng, f64)>,
    pub(crate) is_down: bool,
    pub(crate) reads_first: bool,
    /// Only deletions succeed.
    pub(crate) is_full: bool,
    /// Every write to a key that contains the text has this fault.
    pub(crate) failing: Option<(&'static str, Fault)>,
    /// Every call has this fault.
    pub(crate) outage: Option<Fault>,
    /// Once set, every call fails until a probe has reached the store.
    pub(crate) needs_probe: bool,
    pub(crate) probe_delay: Duration,
    /// Insertions fail, and the probe does not notice.
    pub(crate) is_over_quota: bool,
    /// The store's clock runs fast by this fraction.
    pub(crate) drift: f64,
    /// How far the reported ages lag behind.
    pub(crate) age_lag: Duration,
    pub(crate) calls: usize,
    /// The calls that write or delete, including conflicts.
    pub(crate) writes: usize,
    /// If set, writes take this long each, one at a time.
    pub(crate) write_time: Option<Duration>,
    writer_free_at: Option<Instant>,
    /// The faults of the next writes whose keys contain the text.
    script: VecDeque<(&'static str, Fault)>,
    /// Delays of the next reads whose keys contain the text.
    slow_reads: VecDeque<(&'static str, Duration)>,
    replica: Slots,
    version: u64,
    generation: u64,
    open_at: Option<Instant>,
    is_blocked: bool,
    longest_ttl: Duration,
}

/// The other fields are the extra latency of this connection, and the fault of all its writes.
#[derive(Clone, Default)]
pub(crate) struct Model(Arc<Mutex<State>>, Duration, Arc<Mutex<Option<Fault>>>);

impl Model {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(crate) fn slower_by(&self, latency: Duration) -> Self {
        Self(Arc::clone(&self.0), latency, Arc::new(Mutex::new(*self.2.lock().unwrap())))
    }

    pub(crate) fn with_writes(&self, fault: Fault) -> Self {
        let connection = self.slower_by(self.1);
        connection.set_write_fault(Some(fault));
        connection
    }

    pub(crate) fn set_write_fault(&self, fault: Option<Fault>) {
        *self.2.lock().unwrap() = fault;
    }

    /// A simulated process makes the client follow virtual time.
    pub(crate) fn builder_in(&self, process: &SimClient) -> LockerBuilder {
        Locker::builder().sim_client(process).store(self.clone())
    }

    /// Connects clients with distinct owner IDs.
    pub(crate) async fn clients<const N: usize>(&self) -> [Locker; N] {
        let cluster = SimCluster::new(1);
        let connects = [(); N].map(|()| self.builder_in(&cluster.client()).connect());
        futures::future::try_join_all(connects).await.unwrap().try_into().unwrap()
    }

    pub(crate) fn on_next_write(&self, key: &'static str, fault: Fault) {
        self.state().script.push_back((key, fault));
    }

    pub(crate) fn delay_next_read(&self, key: &'static str, delay: Duration) {
        self.state().slow_reads.push_back((key, delay));
    }

    pub(crate) fn replicate(&self) {
        let mut state = self.state();
        state.replica = state.slots.clone();
    }

    /// Loses every write since [`replicate`](Self::replicate).
    pub(crate) fn fail_over(&self) {
        let mut state = self.state();
        state.slots = state.replica.clone();
        state.generation += u64::from(state.defect != Some(Defect::ConstantGeneration));
        let is_fixed = state.defect == Some(Defect::FixedQuarantine);
        let quarantine = if is_fixed { TTL } else { state.longest_ttl.max(TTL) };
        state.open_at =
            (state.defect != Some(Defect::NoQuarantine)).then(|| Instant::now() + quarantine);
    }

    pub(crate) fn holder(&self, name: &str) -> Option<String> {
        self.state().slots.get(&format!("quorumlock:/lock/{name}"))?.0.holder.clone()
    }

    /// Waits for the network, and returns the call's fault.
    async fn begin(&self, written: Option<&str>) -> Result<Option<Fault>> {
        let fault = self.state().fault(written).or(written.and(*self.2.lock().unwrap()));
        if let Some(Fault::SlowRequest(delay)) = fault {
            sleep(delay).await;
        }
        sleep(MS(1) + self.1).await;
        let defect = self.state().defect;
        assert_ne!(defect, Some(Defect::Panics));
        match fault {
            Some(Fault::Throttle(delay)) => return Err(StoreError::throttled("HTTP 429", delay)),
            Some(Fault::Reject) => return Err(StoreError::rejected("HTTP 403")),
            _ if self.state().needs_probe => return Err(StoreError::unavailable("disconnected")),
            _ => {}
        }
        let is_lost = fault == Some(Fault::LoseRequest) || self.state().is_down;
        if is_lost { Err(StoreError::unavailable("lost request")) } else { Ok(fault) }
    }

    async fn end<T>(fault: Option<Fault>, reply: Result<T>) -> Result<T> {
        match fault {
            Some(Fault::LoseReply | Fault::Late(_)) => {
                return Err(StoreError::unavailable("lost reply"));
            }
            Some(Fault::SlowReply(delay)) => sleep(delay).await,
            _ => {}
        }
        reply
    }

    async fn write(
        &self,
        key: &str,
        expected: Option<u64>,
        entry: Option<Entry>,
    ) -> Result<Option<u64>> {
        self.state().writes += 1;
        let fault = self.begin(Some(key)).await?;
        if let Some(Fault::Late(delay) | Fault::Duplicate(delay)) = fault {
            let (this, key, entry) = (self.clone(), key.to_owned(), entry.clone());
            tokio::spawn(async move {
                sleep(delay).await;
                this.state().apply(&key, expected, entry).ok();
            });
        }
        let is_skipped = matches!(fault, Some(Fault::Late(_) | Fault::Conflict));
        let reply = if is_skipped { Ok(None) } else { self.state().apply(key, expected, entry) };
        Self::end(fault, reply).await
    }
}

impl State {
    fn fault(&mut self, written: Option<&str>) -> Option<Fault> {
        self.calls += 1;
        if self.outage.is_some() {
            return self.outage;
        }
        if let Some((_, fault)) =
            self.failing.filter(|(text, _)| written.is_some_and(|key| key.contains(text)))
        {
            return Some(fault);
        }
        if self
            .script
            .front()
            .is_some_and(|(text, _)| written.is_some_and(|key| key.contains(text)))
        {
            return self.script.pop_front().map(|(_, fault)| fault);
        }
        if let (Some(time), Some(_)) = (self.write_time, written) {
            let done = self.writer_free_at.max(Some(Instant::now()))? + time;
            self.writer_free_at = Some(done);
            return Some(Fault::SlowRequest(done - Instant::now()));
        }
        let (rng, share) = self.chaos.as_mut()?;
        let delay = MS(1 << rng.random_range(0..18));
        let faults = [
            Fault::LoseRequest,
            Fault::LoseReply,
            Fault::Late(delay),
            Fault::Duplicate(delay),
            Fault::SlowRequest(delay),
            Fault::SlowReply(delay),
        ];
        rng.random_bool(*share).then(|| faults[rng.random_range(0..faults.len())])
    }

    fn quarantine(&self) -> Result<()> {
        let left = self.open_at.map(|at| at - Instant::now()).filter(|left| !left.is_zero());
        left.map_or(Ok(()), |left| Err(StoreError::Quarantined(left)))
    }

    fn room(&self) -> Result<()> {
        if self.is_full { Err(StoreError::unwritable("full")) } else { Ok(()) }
    }

    fn key(&self, key: &str) -> String {
        if self.defect == Some(Defect::IgnoresCase) { key.to_lowercase() } else { key.to_owned() }
    }

    fn apply(
        &mut self,
        key: &str,
        expected: Option<u64>,
        entry: Option<Entry>,
    ) -> Result<Option<u64>> {
        let key = self.key(key);
        let current = self.slots.get(&key);
        let is_excused = match self.defect {
            Some(Defect::UnconditionalUpdate) => expected.is_some() && current.is_some(),
            Some(Defect::UpdateRecreates) => current.is_none(),
            _ => false,
        };
        if current.map(|slot| slot.1) != expected && !is_excused {
            return Ok(None);
        }
        let Some(entry) = entry else { return Ok(self.slots.remove(&key).map(|slot| slot.1)) };
        self.room()?;
        if self.is_over_quota && current.is_none() {
            return Err(StoreError::unwritable("over quota"));
        }
        if entry.kind() == Kind::Lock && current.is_none_or(|slot| slot.0.holder != entry.holder) {
            self.quarantine()?;
        }
        self.version += 1;
        let version = match self.defect {
            Some(Defect::VersionsRestart) => current.map_or(1, |slot| slot.1 + 1),
            Some(Defect::HugeVersions) => self.version + (1 << 53),
            _ => self.version,
        };
        let old = self.slots.insert(key.clone(), (entry, version, Instant::now()));
        if self.defect == Some(Defect::StaleReads) {
            self.replica.extend(old.map(|old| (key, old)));
        }
        Ok(Some(version))
    }

    fn stored(&self, (entry, version, written): &(Entry, u64, Instant)) -> Option<Stored> {
        let age = match self.defect {
            Some(Defect::AgeRoundedUp) => SECS(written.elapsed().as_secs() + 1),
            Some(Defect::NeverExpires) => Duration::ZERO,
            Some(Defect::EarlyExpiry) if written.elapsed() + SECOND / 2 > entry.ttl => return None,
            _ => written.elapsed().mul_f64(1.0 + self.drift).saturating_sub(self.age_lag),
        };
        Some(Stored::new(entry.clone(), *version, age).with_epoch(self.generation))
    }
}

impl Store for Model {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        let fault = self.begin(None).await?;
        let (stored, delay) = {
            let state = &mut *self.state();
            let key = state.key(key);
            let is_stale = state.defect == Some(Defect::StaleReads);
            let old = if is_stale { state.replica.remove(&key) } else { None };
            let stored = old.as_ref().or(state.slots.get(&key)).and_then(|slot| state.stored(slot));
            let is_slow = state.slow_reads.front().is_some_and(|(text, _)| key.contains(text));
            (stored, if is_slow { state.slow_reads.pop_front() } else { None })
        };
        Self::end(delay.map(|(_, delay)| Fault::SlowReply(delay)).or(fault), Ok(stored)).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let defect = self.state().defect;
        let leaks = defect == Some(Defect::LeaksTransaction) && key.contains("dropped");
        if leaks && mem::replace(&mut self.state().is_blocked, true) {
            pending::<()>().await;
        }
        let reply = self.write(key, expected, Some(entry.clone())).await;
        self.state().is_blocked &= !leaks;
        if defect == Some(Defect::FailureIsConflict) { reply.or(Ok(None)) } else { reply }
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        if self.state().defect == Some(Defect::SlowDeletion) {
            let is_current = self.get(key).await?.is_some_and(|stored| stored.version == expected);
            sleep(MS(1)).await;
            return Ok(is_current && self.state().slots.remove(key).is_some());
        }
        Ok(self.write(key, Some(expected), None).await?.is_some())
    }

    async fn sweep(&self, prefix: &str) -> Result<()> {
        let defect = self.state().defect;
        if defect != Some(Defect::UnconditionalSweep) {
            DefaultSweep(self.clone()).sweep(prefix).await?;
            self.state().version *= u64::from(defect != Some(Defect::SweepResetsVersions));
            return Ok(());
        }
        for (key, stored) in self.list(prefix).await? {
            sleep(MS(1)).await;
            self.state().slots.retain(|other, _| *other != key || !stored.remaining().is_zero());
        }
        Ok(())
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        let fault = self.begin(None).await?;
        let entries = {
            let state = self.state();
            let limit = if state.defect == Some(Defect::TruncatedList) { 100 } else { usize::MAX };
            let matches = state.slots.iter().filter(|(key, _)| key.starts_with(prefix));
            matches
                .filter_map(|(key, slot)| Some((key.clone(), state.stored(slot)?)))
                .take(limit)
                .collect()
        };
        Self::end(fault, Ok(entries)).await
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        let is_down = self.state().is_down;
        self.state().needs_probe &= is_down;
        let delay = self.state().probe_delay;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        self.begin(None).await?;
        let longest = self.state().longest_ttl.max(probe.longest_ttl);
        self.state().longest_ttl = longest;
        self.state().room()?;
        self.state().quarantine().map(|()| Health::default())
    }

    fn profile(&self) -> Profile {
        let mut profile = Profile::new("store");
        profile.inserts_first = !self.state().reads_first;
        profile
    }
}

/// Has only the required methods.
struct DefaultSweep(Model);

impl Store for DefaultSweep {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        self.0.get(key).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        self.0.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.0.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.0.list(prefix).await
    }
}
