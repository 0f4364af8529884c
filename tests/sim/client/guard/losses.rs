//! Which ends of a lock are counted and logged as losses.

use std::future::pending;

use metrics_exporter_prometheus::PrometheusBuilder;
use quorumlock::{
    AcquireError, LeadError, LockOptions, Locker, RunError, metrics, sim::SimCluster,
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::backends,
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
    let cluster = SimCluster::new(1);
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
