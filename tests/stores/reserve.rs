//! Elections and jobs work on a client that cannot renew many more locks.

use std::time::Duration;

use quorumlock::{Election, LockOptions, Locker, Schedule};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    headroom::{
        DISTANT, SERIAL, assert_names_the_load, assert_survive_half_speed, full_client, take_all,
    },
    limited::Limited,
    model::TTL,
    support::timing::{MINUTE, MS, SECOND, SECS},
};

const RESERVE: usize = 16;

fn campaigns(locker: &Locker, prefix: &str, count: usize) -> Vec<Election> {
    (0..count).map(|index| locker.campaign(&format!("{prefix}{index}")).unwrap()).collect()
}

fn leaders(elections: &[Election]) -> usize {
    elections.iter().filter(|election| election.is_leader()).count()
}

async fn assert_leads_within(locker: &Locker, limit: Duration) {
    timeout(limit, locker.lead_with("leader", async |_| ())).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn full_client_leads_and_runs_jobs() {
    let (_store, locker, _guards) = full_client().await;
    assert_leads_within(&locker, SECS(3)).await;

    let mut runs = 0;
    let job = async |_: &mut _| {
        runs += 1;
        Ok::<_, Box<dyn std::error::Error>>(())
    };
    let _outcome = locker.once_per("once", MINUTE, job).await.unwrap();
    assert_eq!(runs, 1);

    let ran = Notify::new();
    let job = async |_: &_, _| {
        ran.notify_one();
        Ok::<_, !>(())
    };
    let until_run = locker.schedule_until("job", Schedule::every(TTL), ran.notified(), job);
    timeout(2 * TTL, until_run).await.unwrap().unwrap();

    assert_names_the_load(&locker.try_acquire("x").await.unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn reserve_is_bounded_and_passes_on() {
    let (_store, locker, _guards) = full_client().await;
    let mut elections = campaigns(&locker, "x", 3 * RESERVE);
    sleep(TTL).await;
    assert_eq!(leaders(&elections), RESERVE);

    let impatient = locker.with_options(LockOptions::new().wait_timeout(SECOND));
    let error = impatient.lead_with("leader", async |_| ()).await.unwrap_err();
    assert!(error.to_string().contains("renewing this client's"), "{error}");

    elections.retain(|election| !election.is_leader());
    sleep(TTL).await;
    assert_eq!(leaders(&elections), RESERVE);
}

#[tokio::test(start_paused = true)]
async fn followers_leave_the_reserve_free_and_take_over() {
    let (store, locker, _guards) = full_client().await;
    let terms = campaigns(&store.client().await, "x", RESERVE + 4);
    sleep(TTL).await;
    assert_eq!(leaders(&terms), terms.len());

    let followers = campaigns(&locker, "x", terms.len());
    sleep(TTL).await;
    assert_leads_within(&locker, TTL).await;

    terms[0].resign().await;
    timeout(TTL, followers[0].changed(None)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn reserve_refills_once_its_locks_fit_within_the_limit() {
    let (_store, locker, guards) = full_client().await;
    let elections = campaigns(&locker, "x", RESERVE);
    sleep(TTL).await;
    drop(guards);
    sleep(TTL).await;

    let _guards = take_all(&locker, "again", 8, MS(0)).await;
    assert_names_the_load(&locker.try_acquire("x").await.unwrap_err());
    assert_leads_within(&locker, SECS(3)).await;
    assert_eq!(leaders(&elections), RESERVE);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn three_thousand_elections_lose_no_lock_at_half_speed() {
    for shape in [SERIAL, DISTANT] {
        let (store, locker) = Limited::connect(shape).await;
        let guards = [locker.acquire("held").await.unwrap()];
        let elections = campaigns(&locker, "x", 3_000);
        sleep(3 * TTL).await;
        let tokens: Vec<_> = elections.iter().map(Election::token).collect();
        assert!(leaders(&elections) > shape.writes_per_second());

        assert_survive_half_speed(&store, &guards, TTL).await;
        for (election, token) in elections.iter().zip(tokens) {
            assert!(token.is_none() || election.token() == token, "on {shape:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_client_joins_the_partitions_and_warns_that_they_have_no_leader() {
    let (_store, locker, _guards) = full_client().await;
    let logs = crate::logs::Logs::default();
    let _capture = logs.capture_warnings();
    let mut lead =
        Box::pin(locker.lead_partitions("orders", 3, async |_, _| std::future::pending().await));
    timeout(3 * TTL, &mut lead).await.unwrap_err();

    let held = locker.holders_with_prefix("orders#").await.unwrap();
    assert!(held.len() == 2 && held.iter().all(|(name, _)| name.contains("#member-")), "{held:?}");
    let [warning] = logs.messages().try_into().unwrap();
    assert!(warning.contains("3 partitions have no leader"), "{warning}");
}
