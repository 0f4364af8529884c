//! The `acquire` and `hold` spans record their outcome.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex},
};

use quorumlock::{LockOptions, Locker, RunError};
use tokio::time::{sleep, timeout};
use tracing::{
    Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
    subscriber::set_default,
};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
    registry::LookupSpan,
};

use crate::support::timing::{MINUTE, MS, SECOND};

#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}").replace('"', ""));
    }
}

/// Each closed span as its name, followed by its outcome, status and token.
#[derive(Clone, Default)]
struct Closed(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Closed {
    fn on_new_span(&self, _: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        context.span(id).unwrap().extensions_mut().insert(Fields::default());
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        values.record(context.span(id).unwrap().extensions_mut().get_mut::<Fields>().unwrap());
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let span = context.span(&id).unwrap();
        let Fields(fields) = span.extensions_mut().remove().unwrap();
        if !fields.is_empty() {
            let values: Vec<_> = fields.into_values().collect();
            self.0.lock().unwrap().push(format!("{} {}", span.name(), values.join(" ")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn spans_record_the_outcome_the_status_and_the_token() {
    let closed = Closed::default();
    let _default = set_default(tracing_subscriber::registry().with(closed.clone()));
    tracing::callsite::rebuild_interest_cache();
    let locker = Locker::open("memory://").await.unwrap();

    let guard = locker.acquire_fenced("x").await.unwrap();
    let token = guard.token();
    locker.acquire("x").await.unwrap_err();
    timeout(MS(1), locker.acquire("x")).await.unwrap_err();
    guard.release().await.unwrap();

    let limited = locker.with_options(LockOptions::new().max_hold(SECOND));
    let guard = limited.acquire("x").await.unwrap();
    sleep(MINUTE).await;
    drop(guard);

    let expected = [
        &format!("acquire OK granted {token}"),
        "acquire ERROR held",
        "acquire cancelled",
        &format!("hold OK released {token}"),
        "acquire OK granted",
        "hold ERROR lost",
    ];
    assert_eq!(*closed.0.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn planned_outcomes_are_not_errors() {
    let closed = Closed::default();
    let _default = set_default(tracing_subscriber::registry().with(closed.clone()));
    tracing::callsite::rebuild_interest_cache();
    let locker = Locker::open("memory://").await.unwrap();

    let unrenewed = locker.with_options(LockOptions::new().without_renewal());
    let guard = unrenewed.acquire("x").await.unwrap();
    let skipped = locker.try_run("x", async |_| Ok::<_, RunError>(())).await;
    assert_eq!(skipped, Ok(None));
    sleep(MINUTE).await;
    drop(guard);

    let expected = ["acquire OK granted", "acquire OK held", "hold OK expired"];
    assert_eq!(*closed.0.lock().unwrap(), expected);
}
