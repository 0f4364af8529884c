//! Metrics and tracing spans.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use metrics_exporter_prometheus::PrometheusBuilder;
use quorumlock::{LockGuard, LockOptions, Locker, metrics::with_local_recorder};
use tracing::{Level, span};
use tracing_subscriber::{
    Layer, Registry,
    filter::Targets,
    layer::{Context, SubscriberExt},
};

use crate::support::{Fleet, client::builder};

/// Returns the names of all metrics that `text` mentions.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("quorumlock_")).collect()
}

#[test]
fn an_exporter_has_every_metric_of_the_dashboard_and_alerts() {
    let dashboard = metric_names(include_str!("../../../docs/dashboard.json"));
    let alerts = metric_names(include_str!("../../../docs/alerts.yml"));
    assert!(dashboard.len() >= 6, "{dashboard:?}");
    assert!(alerts.len() >= 3, "{alerts:?}");

    let recorder = PrometheusBuilder::new().build_recorder();
    let exported = recorder.handle();
    // Use one thread so that the thread-local recorder captures everything.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let held = with_local_recorder(&recorder, || runtime.block_on(hold_and_lose()));
    let text = exported.render();
    drop(held);
    for &name in dashboard.union(&alerts) {
        assert!(text.lines().any(|line| line.starts_with(name)), "{name}:\n{text}");
    }
    for line in [
        "quorumlock_held{lock=\"orders\"} 1",
        "quorumlock_held{lock=\"other\"} 0",
        "quorumlock_waiters{lock=\"orders\"} 0",
        "quorumlock_lost_total{lock=\"other\",reason=\"gone\"} 1",
        "quorumlock_lost_total{lock=\"orders\",reason=\"expired\"} 0",
        "quorumlock_lost_total{lock=\"orders\",reason=\"gone\"} 0",
        "quorumlock_lost_total{lock=\"orders\",reason=\"shutdown\"} 0",
        "quorumlock_acquire_seconds_count{lock=\"orders\",outcome=\"held\"} 1",
    ] {
        assert!(text.lines().any(|had| had == line), "{line}:\n{text}");
    }
    for outcome in ["succeeded", "skipped"] {
        let series =
            format!("quorumlock_job_runs_total{{name=\"jobs:billing\",outcome=\"{outcome}\"}} ");
        let count = text.lines().find_map(|line| line.strip_prefix(&series));
        assert!(count.is_some_and(|count| count != "0"), "{series}:\n{text}");
    }
    assert!(!text.contains("forty-two") && !text.contains("nightly"), "whole names:\n{text}");
}

#[test]
fn documented_metrics_version_matches_the_manifest() {
    let manifest: toml::Table = include_str!("../../../Cargo.toml").parse().unwrap();
    let version = manifest["dependencies"]["metrics"]["version"].as_str().unwrap();
    let (version, _patch) = version.rsplit_once('.').unwrap();
    assert!(include_str!("../../../src/lib.rs").contains(&format!("`metrics` {version}")));
}

async fn hold_and_lose() -> LockGuard {
    let fleet = Fleet::start(3);
    let locker = builder().nodes(fleet.urls()).connect().await.unwrap();
    let held = locker.acquire("orders:forty-two").await.unwrap();
    locker.try_acquire("orders:forty-two").await.unwrap_err();
    let options = LockOptions::new().renew_every(Duration::from_millis(50));
    let lost = locker.with_options(options).acquire("nightly").await.unwrap();
    for server in &fleet {
        server.command(&["DEL", "quorumlock:lock:nightly"]);
    }
    lost.lost().await;
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel::<()>();
    let schedule = quorumlock::Schedule::every(Duration::from_millis(100));
    let slow_job = locker.schedule("jobs:billing", schedule, async |_, _| {
        tokio::time::sleep(Duration::from_millis(250)).await;
        sender.send(())
    });
    tokio::select! {
        result = slow_job => panic!("{result:?}"),
        _ = async { (runs.recv().await, runs.recv().await) } => {}
    }
    held
}

/// Records span names, each prefixed with the name of its parent.
#[derive(Clone, Default)]
struct Spans(Arc<Mutex<Vec<String>>>);

impl Layer<Registry> for Spans {
    fn on_new_span(
        &self,
        span: &span::Attributes<'_>,
        _: &span::Id,
        context: Context<'_, Registry>,
    ) {
        let name = span.metadata().name();
        let path = match span.parent() {
            Some(parent) => format!("{}/{name}", context.span(parent).unwrap().name()),
            None => name.to_owned(),
        };
        self.0.lock().unwrap().push(path);
    }
}

#[tokio::test]
async fn acquire_hold_and_release_have_spans() {
    let spans = Spans::default();
    let library = Targets::new().with_target("quorumlock", Level::TRACE);
    let subscriber = Registry::default().with(spans.clone()).with(library);
    let _listens = tracing::subscriber::set_default(subscriber);
    let fleet = Fleet::start(1);
    let builder = Locker::builder().urls(&fleet[0].url()).new_fleet();
    let locker = builder.connect().await.unwrap();
    locker.acquire("orders:42").await.unwrap().release().await.unwrap();
    assert_eq!(*spans.0.lock().unwrap(), ["acquire", "hold", "hold/release"]);
}
