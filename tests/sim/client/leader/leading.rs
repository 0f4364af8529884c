//! Leader election under faults, in virtual time.

use std::{
    cell::Cell,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{
    AcquireError, FencedGuard, FencingToken, LeadError, LockOptions, Locker, OptionsError,
    Schedule,
    sim::{LinkFaults, SimClient, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    fixture::{DEFAULT_TTL, delete, new_cluster, one_client, seeded_cluster},
    logs::Logs,
    support::timing::{MS, SECOND},
};

const TTL: Duration = Duration::from_secs(10);

/// The time, replica and fencing token of each step taken by a leader.
type Steps = Arc<Mutex<Vec<(Instant, usize, FencingToken)>>>;

/// Starts a replica that campaigns continuously. Each term has `term` steps of 50 ms.
async fn replica(cluster: &SimCluster, name: usize, term: u32, steps: &Steps) -> SimClient {
    let (client, steps) = (cluster.client(), Arc::clone(steps));
    let locker = Locker::builder().new_fleet().sim_client(&client).connect().await.unwrap();
    let process = client.clone();
    tokio::spawn(async move {
        let work = async move |guard: &FencedGuard| {
            for _ in 0..term {
                steps.lock().unwrap().push((Instant::now(), name, guard.token()));
                sleep(MS(50)).await;
            }
        };
        process.run(async { while locker.lead_with("r", work.clone()).await.is_ok() {} }).await
    });
    client
}

/// Asserts that tokens never decrease, which implies that terms do not overlap.
fn assert_one_at_a_time(steps: &Steps) {
    for pair in steps.lock().unwrap().windows(2) {
        let ((_, before, earlier), (_, after, later)) = (pair[0], pair[1]);
        assert!(later > earlier || (later == earlier && before == after), "{pair:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failed_leader_is_replaced_within_the_ttl() {
    for seed in 0..60 {
        let (cluster, mut rng) = (seeded_cluster(3, seed), StdRng::seed_from_u64(seed));
        let steps = Steps::default();
        let mut replicas = Vec::new();
        for name in 0..3 {
            replicas.push(replica(&cluster, name, u32::MAX, &steps).await);
        }
        sleep(MS(rng.random_range(2_000..9_000))).await;
        let (broken, (_, leader, _)) = (Instant::now(), *steps.lock().unwrap().last().unwrap());
        let process = &replicas[leader];
        match seed % 3 {
            0 => process.kill(),
            1 => process.pause(),
            _ => (0..3).for_each(|node| process.set_link(node, LinkFaults::partitioned())),
        }
        sleep(TTL + MS(50)).await;
        let (_, next, _) = *steps.lock().unwrap().last().unwrap();
        assert_ne!(next, leader, "seed {seed}: no successor within {:?}", broken.elapsed());
        process.resume();
        (0..3).for_each(|node| process.set_link(node, LinkFaults::default()));
        sleep(MS(500)).await;
        assert_one_at_a_time(&steps);
        replicas.iter().for_each(SimClient::kill);
    }
}

#[tokio::test(start_paused = true)]
async fn successor_leads_immediately_after_a_clean_exit() {
    let (cluster, steps) = (new_cluster(3), Steps::default());
    for name in 0..3 {
        replica(&cluster, name, 20, &steps).await;
    }
    sleep(Duration::from_mins(1)).await;
    assert_one_at_a_time(&steps);
    let steps = steps.lock().unwrap();
    let changes: Vec<_> = steps.windows(2).filter(|pair| pair[0].2 != pair[1].2).collect();
    assert!(changes.len() > 50, "{}", changes.len());
    for pair in changes {
        // The last step of a term takes 50 ms.
        let (gap, is_another) = (pair[1].0 - pair[0].0, pair[1].1 != pair[0].1);
        assert!(gap <= MS(50 + 50) && is_another, "{pair:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn election_waits_for_a_quorum_and_warns_once() {
    let warnings = Logs::default();
    let _subscriber = warnings.capture_warnings();
    let (cluster, steps) = (new_cluster(3), Steps::default());
    let client = replica(&cluster, 0, u32::MAX, &steps).await;
    sleep(MS(1_000)).await;
    // A test on another thread may have registered the warning's callsite while our subscriber was
    // being installed.
    tracing::callsite::rebuild_interest_cache();
    (0..2).for_each(|node| client.set_link(node, LinkFaults::partitioned()));
    sleep(Duration::from_mins(10)).await;
    let stopped = Instant::now() - steps.lock().unwrap().last().unwrap().0;
    assert!(stopped > Duration::from_secs(589), "the leader continued after the loss: {stopped:?}");
    let messages = warnings.messages();
    let quorum_warnings =
        messages.iter().filter(|messages| messages.contains("too few nodes are voting")).count();
    assert_eq!(quorum_warnings, 1, "{messages:?}");
    (0..2).for_each(|node| client.set_link(node, LinkFaults::default()));
    sleep(Duration::from_secs(15)).await;
    assert!(steps.lock().unwrap().last().unwrap().0.elapsed() <= MS(50), "it leads again");
    assert_one_at_a_time(&steps);
}

#[tokio::test(start_paused = true)]
async fn only_permanent_errors_end_a_campaign() {
    let cluster = new_cluster(3);
    let locker = Locker::builder().new_fleet().sim(&cluster).connect().await.unwrap();
    let term = async |_: &FencedGuard| std::future::pending::<()>().await;
    let refused = AcquireError::Options(OptionsError::ResourceEmpty);
    assert_eq!(locker.lead_with("", term).await, Err(LeadError::Acquire(refused)));
    let shut_down = async {
        sleep(MS(1_000)).await;
        locker.shutdown().await;
    };
    let (leader, waiter, ()) =
        tokio::join!(locker.lead_with("r", term), locker.lead_with("r", term), shut_down);
    let ended = Err(LeadError::Acquire(AcquireError::ShutDown));
    assert_eq!([leader, waiter], [ended.clone(), ended]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn losses_are_logged_with_their_cause_and_max_hold_warns_once() {
    let warnings = Logs::default();
    let _subscriber = warnings.capture_warnings();
    let count = |text: &str| warnings.messages().iter().filter(|line| line.contains(text)).count();
    let cluster = new_cluster(3);
    let builder = Locker::builder().new_fleet().sim(&cluster).max_hold(2 * TTL);
    let locker = builder.connect().await.unwrap();
    tracing::callsite::rebuild_interest_cache();
    let term = async |_: &FencedGuard| std::future::pending::<()>().await;

    let explicit = locker.with_options(LockOptions::new().max_hold(2 * TTL));
    timeout(3 * TTL, explicit.lead_with("r", term)).await.unwrap_err();
    assert_eq!((count("reached max_hold"), count("ends every term")), (1, 0));
    timeout(5 * TTL, locker.lead_with("r", term)).await.unwrap_err();
    assert_eq!((count("reached max_hold"), count("ends every term")), (3, 1));

    let hourly = Schedule::every(Duration::from_hours(1));
    let job = locker
        .schedule("job", hourly, async |_, _| std::future::pending::<Result<(), &str>>().await);
    tokio::select! {
        _ = job => panic!("the schedule ended"),
        () = async { while count("job cancelled") == 0 { sleep(TTL).await; } } => {}
    }
    assert_eq!(count("reached max_hold"), 4);

    let election = locker.campaign("r").unwrap();
    let token = election.changed(None).await.unwrap();
    (0..3).for_each(|node| cluster.delete_key(node, "quorumlock:lock:r"));
    election.changed(token).await.unwrap();
    election.changed(None).await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));
    sleep(2 * TTL).await;
    assert_eq!((count("no longer have the lock"), count("before it could be renewed")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn lead_with_campaigns_again_only_after_a_loss() {
    let (cluster, locker) = one_client(3).await;
    let terms = Cell::new(0);
    let term = async |_: &FencedGuard| {
        sleep(SECOND).await;
        if terms.replace(terms.get() + 1) == 0 {
            delete(&cluster, "leader");
        }
        sleep(10 * DEFAULT_TTL).await;
        terms.get()
    };
    assert_eq!(locker.lead_with("leader", term).await, Ok(2));
    assert_eq!(locker.holder("leader").await, Ok(None));
}
