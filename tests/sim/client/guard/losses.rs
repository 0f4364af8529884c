//! Which ends of a lock are counted and logged as losses.

use std::future::pending;

use metrics_exporter_prometheus::PrometheusBuilder;
use quorumlock::{
    AcquireError, LeadError, LockOptions, Locker, Partitions, RunError, Schedule, metrics,
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{backends, new_cluster},
    logs::Logs,
    support::timing::{MINUTE, SECOND},
};

/// Returns the nonzero series of held and lost locks, and the warnings.
async fn observe(scenario: impl Future<Output = ()>) -> (Vec<String>, Vec<String>) {
    let (recorder, warnings) = (PrometheusBuilder::new().build_recorder(), Logs::default());
    let _recording = metrics::set_default_local_recorder(&recorder);
    let _logging = warnings.capture_warnings();
    scenario.await;
    let text = recorder.handle().render();
    let series = text.lines().filter(|line| {
        (line.starts_with("quorumlock_lost_total{") || line.starts_with("quorumlock_held{"))
            && !line.ends_with(" 0")
    });
    (series.map(str::to_owned).collect(), warnings.messages())
}

#[tokio::test(start_paused = true)]
async fn dropped_closure_is_not_a_loss() {
    for locker in backends().await {
        let observed = observe(async {
            let run = locker.run("r", async |_| pending::<Result<(), RunError>>().await);
            timeout(SECOND, run).await.unwrap_err();
            let term = locker.lead_with("r", async |_| pending::<()>().await);
            timeout(SECOND, term).await.unwrap_err();
            sleep(MINUTE).await;
        });
        assert_eq!(observed.await, (vec![], vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_step_down_in_a_shutdown() {
    for locker in backends().await {
        let (series, warnings) = observe(async {
            let _guard = locker.acquire("plain:1").await.unwrap();
            let election = locker.campaign("election:1").unwrap();
            let mut leader =
                Box::pin(locker.lead_with("leader:1", async |_| pending::<()>().await));
            timeout(SECOND, &mut leader).await.unwrap_err();
            assert!(election.is_leader());
            locker.shutdown().await;
            let shut_down = LeadError::from(AcquireError::ShutDown);
            assert_eq!(leader.await, Err(shut_down.clone()));
            assert_eq!(election.changed(None).await, Err(shut_down));
        })
        .await;
        assert_eq!(series, [r#"quorumlock_lost_total{lock="plain",reason="shutdown"} 1"#]);
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.ends_with(r#"count=1 locks=["leader:1"]"#), "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_hide_an_earlier_loss_of_leadership() {
    for locker in backends().await {
        let (series, warnings) = observe(async {
            let brief = locker.with_options(LockOptions::new().max_hold(2 * SECOND));
            let mut leader = Box::pin(brief.lead_with("leader:1", async |_| pending::<()>().await));
            timeout(SECOND, &mut leader).await.unwrap_err();
            sleep(MINUTE).await;
            locker.shutdown().await;
            leader.await.unwrap_err();
        })
        .await;
        assert_eq!(series, [r#"quorumlock_lost_total{lock="leader",reason="expired"} 1"#]);
        assert!(warnings.iter().any(|line| line.contains("lost leadership")), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_hide_an_expiry_during_a_pause() {
    let cluster = new_cluster(1);
    let process = cluster.client();
    let locker = Locker::builder().sim_client(&process).new_fleet().connect().await.unwrap();
    let (series, _) = observe(async {
        let _guard = locker.acquire("plain:1").await.unwrap();
        process.pause();
        sleep(15 * SECOND).await;
        process.resume();
        locker.shutdown().await;
    })
    .await;
    assert_eq!(series, [r#"quorumlock_lost_total{lock="plain",reason="expired"} 1"#]);
}

#[tokio::test(start_paused = true)]
async fn expiry_without_renewal_is_a_loss_only_after_extend() {
    for locker in backends().await {
        let unrenewed = locker.with_options(LockOptions::new().without_renewal());
        let (series, warnings) = observe(async {
            let _throttle = unrenewed.acquire("throttle:1").await.unwrap();
            let mut extended = unrenewed.acquire("steps:1").await.unwrap();
            extended.extend(10 * SECOND).await.unwrap();
            let mut too_late = unrenewed.acquire("steps:2").await.unwrap();
            sleep(MINUTE).await;
            too_late.extend(10 * SECOND).await.unwrap_err();
        })
        .await;
        assert_eq!(series, [r#"quorumlock_lost_total{lock="steps",reason="expired"} 2"#]);
        let [warning, _] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.contains("steps:1") && warning.contains("extend more often"), "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn elections_jobs_and_partitions_are_labelled_with_their_names() {
    let locker = Locker::open("memory://").await.unwrap();
    let endless = async || pending::<Result<(), !>>().await;
    let mut service = Box::pin(async {
        tokio::join!(
            locker.lead_with("relay", async |_| endless().await),
            locker.lead_with("tenant:7", async |_| endless().await),
            locker.schedule("export", Schedule::every(SECOND), async |_, _| endless().await),
            locker.lead_partitions("orders", 2, async |_, _| pending().await),
            locker.lead_partitions_until(
                "mail",
                Partitions::new(3),
                pending::<()>(),
                async |_, _| { pending::<Result<(), !>>().await }
            ),
        )
    });
    let (mut series, _) = observe(async { drop(timeout(MINUTE, &mut service).await) }).await;
    series.sort();
    // Each member holds two locks.
    let expected =
        [("export", 1), ("mail", 3), ("orders", 2), ("other", 4), ("relay", 1), ("tenant", 1)];
    let expected =
        expected.map(|(label, held)| format!("quorumlock_held{{lock=\"{label}\"}} {held}"));
    assert_eq!(series, expected);
}

#[tokio::test(start_paused = true)]
async fn over_a_thousand_label_values_cause_one_warning() {
    let locker = Locker::open("memory://").await.unwrap();
    for (tenants, expected) in [(0..1_000, 0), (0..1_000, 0), (1_000..1_100, 1)] {
        let (_, warnings) = observe(async {
            for tenant in tenants {
                drop(locker.acquire(&format!("tenant-{tenant}:orders")).await.unwrap());
            }
        })
        .await;
        assert_eq!(warnings.len(), expected, "{warnings:?}");
    }
}
