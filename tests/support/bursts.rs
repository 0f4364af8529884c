//! Bursts of simultaneous calls, beside a lock that the same client holds.

use std::{error::Error, time::Duration};

use futures::{StreamExt, future::join_all};
use quorumlock::{
    AcquireError, AllGuard, JobError, LockGuard, LockOptions, Locker, Once, RunError,
};
use tokio::time::{Instant, sleep, timeout};

use crate::timing::{HOUR, MS};

/// A kind of public call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Run,
    TryRun,
    TryAcquire,
    AcquireAll,
    Extend,
    Resume,
    Permit,
    TryPermit,
    Permits,
    Read,
    Write,
    Once,
    OncePer,
    Holder,
    CancelledHolder,
    WatchHolder,
    CompletionTtl,
    Job,
    PauseJob,
    Lead,
    Campaign,
    Downgrade,
}

impl Call {
    pub const ALL: [Self; 22] = [
        Self::Run,
        Self::TryRun,
        Self::TryAcquire,
        Self::AcquireAll,
        Self::Extend,
        Self::Resume,
        Self::Permit,
        Self::TryPermit,
        Self::Permits,
        Self::Read,
        Self::Write,
        Self::Once,
        Self::OncePer,
        Self::Holder,
        Self::CancelledHolder,
        Self::WatchHolder,
        Self::CompletionTtl,
        Self::Job,
        Self::PauseJob,
        Self::Lead,
        Self::Campaign,
        Self::Downgrade,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// All calls use one name, which another client holds. Those that wait give up after [`HELD_WAIT`].
    Held,
    /// Each call uses a free name of its own.
    New,
}

const HELD_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub struct Burst {
    pub call: Call,
    pub names: Names,
    pub calls: usize,
}

#[derive(Debug)]
pub struct Report {
    pub elapsed: Duration,
    /// The messages of the calls that failed for a reason other than the held name.
    pub errors: Vec<String>,
    /// The least validity that the client's unrelated lock had left. Zero if it was lost.
    pub least_validity: Duration,
}

impl Report {
    /// Returns an error that does not name the client's load as its cause.
    pub fn unexplained_error(&self) -> Option<&String> {
        self.errors
            .iter()
            .find(|error| !error.contains("overloaded") && !error.contains("leaves no capacity"))
    }
}

impl Burst {
    /// The number of calls that must succeed. A call that does not wait fails in an overload.
    pub fn min_successes(self) -> usize {
        let waits = !matches!(self.call, Call::TryAcquire | Call::TryPermit);
        self.calls.div_ceil(if waits { 4 } else { 100 })
    }

    /// Every kind of call, on a held name and on new names.
    pub fn matrix(calls: usize) -> Vec<Self> {
        let mut bursts = Vec::new();
        for call in Call::ALL {
            bursts.push(Self { call, names: Names::Held, calls });
            bursts.push(Self { call, names: Names::New, calls });
        }
        bursts
    }

    /// Makes the calls with `locker`, each in its own task. Panics if one returns a wrong answer.
    pub async fn run(self, locker: &Locker, other: &Locker) -> Report {
        let stem = format!("{:?}-{:?}-{}", self.call, self.names, self.calls);
        let _holder = hold(other, &stem).await;
        let own = locker.acquire(&format!("{stem}:own")).await.unwrap();

        let started = Instant::now();
        let mut tasks = Vec::new();
        for index in 0..self.calls {
            let name = match self.names {
                Names::Held => stem.clone(),
                Names::New => format!("{stem}:{index}"),
            };
            tasks.push(tokio::spawn(self.check(locker.clone(), name)));
        }

        let mut least_validity = own.remaining();
        let results = tokio::select! {
            biased;
            results = join_all(tasks) => results,
            never = sample_validity(&own, &mut least_validity) => match never {},
        };
        Report {
            elapsed: started.elapsed(),
            errors: results.into_iter().filter_map(|result| result.unwrap().err()).collect(),
            least_validity: least_validity.min(own.remaining()),
        }
    }

    async fn check(self, locker: Locker, name: String) -> Result<(), String> {
        let is_held = self.names == Names::Held;
        let found_held =
            self.finds_held(&locker, &name).await.map_err(|error| error.to_string())?;
        assert_eq!(found_held.unwrap_or(is_held), is_held, "{self:?}: wrong answer for {name}");
        Ok(())
    }

    /// Makes one call. Returns whether it found the name held, if it shows that.
    async fn finds_held(self, locker: &Locker, name: &str) -> Result<Option<bool>, Failure> {
        let waiter = match self.names {
            Names::Held => locker.with_options(LockOptions::new().wait_timeout(HELD_WAIT)),
            Names::New => locker.clone(),
        };
        let patience = if self.names == Names::Held { HELD_WAIT } else { HOUR };
        let is_held = match self.call {
            Call::Run => match waiter.run(name, async |_| Ok::<_, RunError>(())).await {
                Err(error) if error.is_contended() => true,
                result => result.map(|()| false)?,
            },
            Call::TryRun => locker.try_run(name, async |_| Ok::<_, RunError>(())).await?.is_none(),
            Call::TryAcquire => granted(locker.try_acquire(name).await)?.is_none(),
            Call::AcquireAll => {
                let names = [name.to_owned(), format!("{name}/a"), format!("{name}/b")];
                granted(waiter.acquire_all(names).await)?.is_none()
            }
            Call::Extend => match granted(waiter.acquire(name).await)? {
                Some(mut guard) => guard.extend(guard.remaining()).await.map(|()| false)?,
                None => true,
            },
            Call::Resume => match granted(waiter.acquire(name).await)? {
                Some(guard) => locker.resume(&guard.detach(HOUR).await?).await.map(|_| false)?,
                None => true,
            },
            Call::Permit => granted(waiter.permit(name, PERMITS).await)?.is_none(),
            Call::TryPermit => granted(locker.try_permit(name, PERMITS).await)?.is_none(),
            Call::Permits => granted(waiter.permits(name, PERMITS, 2).await)?.is_none(),
            Call::Read => granted(waiter.acquire_shared(name).await)?.is_none(),
            Call::Write => granted(waiter.acquire_fenced(name).await)?.is_none(),
            Call::Once => locker.once(name, HOUR, async |_| DONE).await? == Once::Running,
            Call::OncePer => locker.once_per(name, HOUR, async |_| DONE).await? == Once::Running,
            Call::Holder => locker.holder(name).await?.is_some(),
            Call::CancelledHolder => match timeout(MS(1), locker.holder(name)).await {
                Ok(holder) => holder?.is_some(),
                Err(_) => return Ok(None),
            },
            Call::WatchHolder => locker.watch_holder(name).next().await.unwrap().is_some(),
            Call::CompletionTtl => return Ok(locker.completion_ttl(name).await.map(|_| None)?),
            Call::Job => return Ok(locker.job(name).await.map(|_| None)?),
            Call::PauseJob => match locker.pause_job(name).await {
                Err(JobError::Acquire(error)) => return Err(error.into()),
                _ => return Ok(None),
            },
            Call::Lead => match timeout(patience, locker.lead_with(name, async |_| ())).await {
                Ok(led) => led.map(|()| false)?,
                Err(_) => true,
            },
            Call::Campaign => match timeout(patience, locker.campaign(name)?.changed(None)).await {
                Ok(token) => token?.is_none(),
                Err(_) => true,
            },
            Call::Downgrade => match granted(waiter.acquire_fenced(name).await)? {
                Some(guard) => locker.downgrade(guard).await.map(|_| false)?,
                None => true,
            },
        };
        Ok(Some(is_held))
    }
}

type Failure = Box<dyn Error + Send + Sync>;

const DONE: Result<(), !> = Ok(());
const PERMITS: usize = 4;

/// Returns `None` if the name is held.
fn granted<G>(result: Result<G, AcquireError>) -> Result<Option<G>, AcquireError> {
    match result {
        Err(error) if error.is_contended() => Ok(None),
        result => result.map(Some),
    }
}

/// Holds `name` as a lock and as a semaphore, until the result is dropped.
async fn hold(locker: &Locker, name: &str) -> (LockGuard, AllGuard) {
    let lock = locker.acquire(name).await.unwrap();
    let permits = locker.permits(name, PERMITS, PERMITS).await.unwrap();
    (lock, permits)
}

async fn sample_validity(guard: &LockGuard, least: &mut Duration) -> ! {
    loop {
        *least = guard.remaining().min(*least);
        sleep(MS(20)).await;
    }
}
