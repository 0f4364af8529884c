//! Concurrent fenced calls that detect a wrong reply, a repeated write and a hang.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use quorumlock::{
    FenceConnection, FencingToken,
    fenced::redis::{Fence, FencedScript, WriteError},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::support::{
    Server,
    deployment::wait_for,
    timing::{LIMIT, MS},
};

pub(super) const TOKEN: FencingToken = FencingToken::new(1);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Creates `KEYS[2]` if it runs twice with one argument.
const COUNT_RUNS: &str = "
    if redis.call('HINCRBY', KEYS[1], ARGV[1], 1) > 1 then redis.call('SET', KEYS[2], ARGV[1]) end
    return ARGV[1]";

/// Thirty accounts, spread over all masters of a Cluster. The last is in the slot that tests migrate.
pub(super) fn accounts() -> impl Iterator<Item = String> {
    (0..29).map(|number| format!("account:{number}")).chain(["{quorumlock:}account".to_owned()])
}

#[derive(Default)]
struct Counts {
    started: AtomicU64,
    /// The number of the latest operation that has succeeded.
    succeeded: AtomicU64,
    errors: AtomicU64,
}

/// One task for each account.
pub(super) struct Workload {
    tasks: JoinSet<()>,
    counts: Vec<Arc<Counts>>,
    stop: CancellationToken,
}

impl Workload {
    /// Returns once every account has been written.
    pub(super) fn start(url: &str) -> Self {
        let redis = FenceConnection::new(url).unwrap().timeout(TIMEOUT);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let mut counts = Vec::new();
        for account in accounts() {
            let count = Arc::new(Counts::default());
            tasks.spawn(work(redis.clone(), account, Arc::clone(&count), stop.clone()));
            counts.push(count);
        }

        let workload = Self { tasks, counts, stop };
        workload.wait_for_success();
        workload
    }

    /// Waits until an operation that starts from now on has succeeded on each account.
    pub(super) fn wait_for_success(&self) {
        let started: Vec<u64> =
            self.counts.iter().map(|count| count.started.load(SeqCst)).collect();
        for (count, started) in self.counts.iter().zip(started) {
            wait_for("a successful call", || count.succeeded.load(SeqCst) > started);
        }
    }

    /// Waits until a call fails from now on.
    pub(super) fn wait_for_error(&self) {
        let errors = || self.counts.iter().map(|count| count.errors.load(SeqCst)).sum::<u64>();
        let before = errors();
        wait_for("a failed call", || errors() > before);
    }

    /// Checks that the client has recovered, and that no script ran twice on the responsive `servers`.
    pub(super) async fn finish<'a>(self, servers: impl IntoIterator<Item = &'a Server>) {
        self.wait_for_success();
        self.stop.cancel();
        self.tasks.join_all().await;

        let keys: Vec<String> = servers.into_iter().flat_map(Server::keys).collect();
        assert!(keys.iter().any(|key| key.ends_with(":runs")), "{keys:?}");
        assert!(!keys.iter().any(|key| key.ends_with(":repeated")), "{keys:?}");
    }
}

async fn work(
    redis: FenceConnection,
    account: String,
    count: Arc<Counts>,
    stop: CancellationToken,
) {
    while !stop.is_cancelled() {
        let number = count.started.fetch_add(1, SeqCst) + 1;
        match timeout(LIMIT, operate(&redis, &account, number)).await.expect("no call hangs") {
            Ok(()) => count.succeeded.store(number, SeqCst),
            Err(WriteError::Redis(_)) => drop(count.errors.fetch_add(1, SeqCst)),
            Err(error) => panic!("{account}: {error:?}"),
        }
        sleep(MS(100)).await;
    }
}

async fn operate(redis: &FenceConnection, account: &str, number: u64) -> Result<(), WriteError> {
    let fence = Fence::of(account);
    match fence.get(redis, account, TOKEN).await? {
        Some(value) => assert_eq!(value, account.as_bytes(), "the reply of another call"),
        None => fence.set(redis, account, account, TOKEN).await?,
    }

    let tagged = if account.contains('{') { account.to_owned() } else { format!("{{{account}}}") };
    let keys = [&*format!("{tagged}:runs"), &*format!("{tagged}:repeated")];
    let id = format!("{account}/{number}");
    let script = FencedScript::new(COUNT_RUNS);
    let reply = fence.run(redis, &script, &keys, &[id.as_bytes()], TOKEN).await?;
    assert_eq!(reply.as_string(), Some(id), "the reply of another call");
    Ok(())
}
