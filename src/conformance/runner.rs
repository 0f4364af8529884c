//! Runs several cases on one store, and names each case that fails.

use std::{env, fmt, panic::AssertUnwindSafe};

use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream};
use tokio::time::{Instant, timeout};

use super::context::{Context, LIMIT};

/// The cases share one thread, so too many would starve each other on a loaded machine.
const CONCURRENT_CASES: usize = 10;

pub struct Case<C = Context> {
    pub name: &'static str,
    pub body: fn(&C) -> LocalBoxFuture<'_, ()>,
}

macro_rules! cases {
    ($($name:ident),* $(,)?) => {
        &[$(Case { name: stringify!($name), body: |cx| Box::pin($name(cx)) }),*]
    };
}
pub(super) use cases;

/// A check or case that a store did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The name of the case. The check of a rule starts with its number, as in `rule_3_`.
    pub case: &'static str,
    /// The assertion that failed.
    pub message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.case, self.message)
    }
}

/// Gives each case its own key prefix.
pub async fn concurrently(cx: &Context, cases: &[Case]) -> Vec<Failure> {
    let runs = cases.iter().map(async |case| {
        run(case, &Context { prefix: format!("{}{}:", cx.prefix, case.name), ..cx.clone() }).await
    });
    let results = stream::iter(runs).buffer_unordered(CONCURRENT_CASES);
    results.filter_map(async |result| result.err()).collect().await
}

/// Stops at the first failure, which may leave servers down.
pub async fn sequentially<C>(cx: &C, cases: &[Case<C>]) -> Vec<Failure> {
    for case in cases {
        if let Err(failure) = run(case, cx).await {
            return vec![failure];
        }
    }
    Vec::new()
}

pub(super) fn is_selected(name: &str) -> bool {
    env::var("QUORUMLOCK_CASE").ok().is_none_or(|filter| name.contains(&filter))
}

pub(super) async fn run<C>(Case { name, body }: &Case<C>, cx: &C) -> Result<(), Failure> {
    if !is_selected(name) {
        return Ok(());
    }
    let started = Instant::now();
    let outcome = timeout(3 * LIMIT, AssertUnwindSafe(body(cx)).catch_unwind()).await;
    println!("{name} took {:.1?}", started.elapsed());

    let message = match &outcome {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(panic)) => {
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            formatted.or(panic.downcast_ref().copied()).unwrap_or("panicked")
        }
        Err(_) => "timed out",
    };
    Err(Failure { case: name, message: message.to_owned() })
}
