//! Steady calls from several clients, each of which also holds a lock.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{LockGuard, Locker, Once, RunError};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

/// A kind of call. Each call uses a new name.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    Run,
    TryRun,
    TryAcquire,
    Once,
    Permit,
    Holder,
}

impl Call {
    pub const ALL: [Self; 6] =
        [Self::Run, Self::TryRun, Self::TryAcquire, Self::Once, Self::Permit, Self::Holder];

    /// Returns the error's message. Panics if the call finds its new name held.
    async fn make(self, locker: &Locker, name: &str) -> Result<(), String> {
        let work = async |_: &_| Ok::<_, RunError>(());
        let is_free = match self {
            Self::Run => locker.run(name, work).await.map(|()| true).map_err(message)?,
            Self::TryRun => locker.try_run(name, work).await.map_err(message)?.is_some(),
            Self::TryAcquire => match locker.try_acquire(name).await {
                Ok(guard) => {
                    guard.release().await.ok();
                    true
                }
                Err(error) if error.is_contended() => false,
                Err(error) => return Err(message(error)),
            },
            Self::Once => {
                let job = async |_: &mut _| Ok::<_, !>(());
                locker.once(name, Duration::from_secs(1), job).await.map_err(message)?
                    == Once::Ran(())
            }
            Self::Permit => {
                let permit = locker.permit(name, 4).await.map_err(message)?;
                permit.release().await.ok();
                true
            }
            Self::Holder => locker.holder(name).await.map_err(message)?.is_none(),
        };
        assert!(is_free, "{self:?} found {name} held");
        Ok(())
    }
}

#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes a value")]
fn message(error: impl ToString) -> String {
    error.to_string()
}

/// The calls that have ended in some period.
#[derive(Debug, Default)]
pub struct Outcomes {
    pub successes: usize,
    /// The latencies of the successes that have also started in that period.
    pub latencies: Vec<Duration>,
    /// Counts the errors by their message, without its numbers.
    pub errors: BTreeMap<String, usize>,
    began: Option<Instant>,
}

impl Outcomes {
    pub fn median(&mut self) -> Duration {
        self.latencies.sort_unstable();
        self.latencies.get(self.latencies.len() / 2).copied().unwrap_or(Duration::MAX)
    }
}

#[derive(Clone)]
struct Caller {
    call: Call,
    give_up_after: Duration,
    outcomes: Arc<Mutex<Outcomes>>,
}

impl Caller {
    async fn call(&self, locker: &Locker, name: &str) {
        let started = Instant::now();
        let result = timeout(self.give_up_after, Box::pin(self.call.make(locker, name))).await;

        let mut outcomes = self.outcomes.lock().unwrap();
        match result.unwrap_or(Err("gave up".to_owned())) {
            Ok(()) => {
                outcomes.successes += 1;
                if outcomes.began <= Some(started) {
                    outcomes.latencies.push(started.elapsed());
                }
            }
            Err(error) => {
                *outcomes.errors.entry(error.replace(char::is_numeric, "")).or_default() += 1;
            }
        }
    }
}

/// Dropping this cancels the calls.
pub struct Load {
    clients: Vec<Locker>,
    held: Vec<LockGuard>,
    caller: Caller,
    tasks: JoinSet<()>,
    calls: usize,
}

impl Load {
    /// Each call has an outer timeout of `give_up_after`.
    pub async fn new(clients: Vec<Locker>, call: Call, give_up_after: Duration) -> Self {
        let mut held = Vec::new();
        for (index, client) in clients.iter().enumerate() {
            held.push(client.acquire(&format!("held:{index}")).await.unwrap());
        }
        let caller = Caller { call, give_up_after, outcomes: Arc::default() };
        Self { clients, held, caller, tasks: JoinSet::new(), calls: 0 }
    }

    /// Starts calls at a steady rate, whether or not the earlier ones have ended. Returns the calls that
    /// have ended meanwhile.
    pub async fn offer(&mut self, per_second: u32, seconds: u32) -> Outcomes {
        let started = Instant::now();
        for call in 1..=per_second * seconds {
            sleep_until(started + Duration::from_secs(call.into()) / per_second).await;
            self.start_call();
            self.tasks.try_join_next().transpose().unwrap();
        }
        self.take_outcomes()
    }

    /// Starts this many calls at once, and returns when all calls have ended.
    pub async fn burst(&mut self, calls: usize) -> Outcomes {
        (0..calls).for_each(|_| self.start_call());
        while self.tasks.join_next().await.transpose().unwrap().is_some() {}
        self.take_outcomes()
    }

    /// Starts tasks that each make one call after another, and returns the calls of the next `seconds`.
    pub async fn keep_busy(&mut self, tasks: usize, seconds: u32) -> Outcomes {
        for _ in 0..tasks {
            let (caller, locker, stem) = self.next_call();
            self.tasks.spawn(async move {
                for round in 0..u64::MAX {
                    caller.call(&locker, &format!("{stem}:{round}")).await;
                    // A call can fail without any wait.
                    sleep(Duration::from_millis(1)).await;
                }
            });
        }
        sleep(Duration::from_secs(seconds.into())).await;
        self.take_outcomes()
    }

    pub fn clients(&self) -> &[Locker] {
        &self.clients
    }

    pub fn lost_locks(&self) -> usize {
        self.held.iter().filter(|guard| guard.is_lost()).count()
    }

    fn start_call(&mut self) {
        let (caller, locker, name) = self.next_call();
        self.tasks.spawn(async move { caller.call(&locker, &name).await });
    }

    /// Spreads the calls over the clients in an irregular order.
    fn next_call(&mut self) -> (Caller, Locker, String) {
        self.calls += 1;
        let scrambled = self.calls.wrapping_mul(0x9e37_79b9) >> 12;
        let locker = self.clients[scrambled % self.clients.len()].clone();
        (self.caller.clone(), locker, format!("order:{:09}", self.calls))
    }

    fn take_outcomes(&self) -> Outcomes {
        let next = Outcomes { began: Some(Instant::now()), ..Outcomes::default() };
        std::mem::replace(&mut self.caller.outcomes.lock().unwrap(), next)
    }
}
