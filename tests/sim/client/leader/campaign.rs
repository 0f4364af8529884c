//! The leader handle under faults, in virtual time.

use futures::FutureExt;
use quorumlock::{
    AcquireError, Election, FencingToken, LeadError, LockOptions, Locker, OptionsError,
    sim::{LinkFaults, SimClient, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{new_cluster, seeded_cluster},
    support::timing::{MS, SECOND},
};

type Token = Option<FencingToken>;

struct Replica {
    process: SimClient,
    locker: Locker,
    election: Election,
}

impl Replica {
    async fn start(cluster: &SimCluster, identity: &str) -> Self {
        let process = cluster.client();
        let builder = Locker::builder().sim_client(&process).identity(identity);
        let locker = builder.connect().await.unwrap();
        Self { election: locker.campaign("leader").unwrap(), process, locker }
    }

    fn set_links(&self, faults: fn() -> LinkFaults) {
        (0..3).for_each(|node| self.process.set_link(node, faults()));
    }
}

async fn change(election: &Election, known: Token) -> Result<Token, LeadError> {
    timeout(60 * SECOND, election.changed(known)).await.expect("no change within 60 s")
}

/// Returns a leader, a follower and the leader's token.
async fn pair(cluster: &SimCluster) -> (Replica, Replica, Token) {
    let a = Replica::start(cluster, "a").await;
    let token = change(&a.election, None).await.unwrap();
    let b = Replica::start(cluster, "b").await;
    sleep(SECOND).await;
    assert!(a.election.is_leader() && !b.election.is_leader());
    (a, b, token)
}

#[tokio::test(start_paused = true)]
async fn candidate_rejoins_after_a_loss() {
    let (a, b, first) = pair(&new_cluster(3)).await;
    assert_eq!(b.election.leader().await.unwrap().unwrap().identity(), "a");
    a.set_links(LinkFaults::partitioned);
    assert_eq!(change(&a.election, first).await, Ok(None));
    assert!(!b.election.is_leader());
    let second = change(&b.election, None).await.unwrap();
    a.set_links(LinkFaults::default);
    b.election.resign().await;
    let third = change(&a.election, None).await.unwrap();
    assert!(first < second && second < third);
    assert_eq!(change(&a.election, first).await, Ok(third), "a slow caller sees the new term");
}

#[tokio::test(start_paused = true)]
async fn paused_leader_reads_the_clock() {
    let (a, b, first) = pair(&new_cluster(3)).await;
    a.process.pause();
    let second = change(&b.election, None).await.unwrap();
    assert!(!a.election.is_leader());
    assert_eq!(change(&a.election, first).await, Ok(None));
    b.process.pause();
    assert_eq!(change(&b.election, second).await, Ok(None), "the caller's timer ends the wait");
}

#[tokio::test(start_paused = true)]
async fn resign_lowers_the_flag_before_the_release() {
    let (a, b, _) = pair(&new_cluster(3)).await;
    assert_eq!(a.election.clone().resign().now_or_never(), None);
    assert!(!a.election.is_leader());
    let resigned = tokio::time::Instant::now();
    change(&b.election, None).await.unwrap();
    assert!(resigned.elapsed() < MS(100));
    assert_eq!(change(&a.election, None).await, Err(LeadError::Resigned));
    a.election.resign().await;
}

#[tokio::test(start_paused = true)]
async fn last_drop_leaves_the_election() {
    let cluster = new_cluster(3);
    let (a, b, _) = pair(&cluster).await;
    let c = Replica::start(&cluster, "c").await;
    let (clone, mut events) = (a.election.clone(), a.locker.node_events());
    drop((a, b));
    sleep(30 * SECOND).await;
    assert!(clone.is_leader());
    let dropped = cluster.now();
    drop(clone);
    change(&c.election, None).await.unwrap();
    assert!(cluster.now() - dropped < MS(100));
    let client_stops = async { while events.next().await.is_some() {} };
    timeout(5 * SECOND, client_stops).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn end_of_a_campaign_is_reported() {
    let cluster = new_cluster(3);
    let (a, b, first) = pair(&cluster).await;
    let empty = AcquireError::Options(OptionsError::ResourceEmpty);
    assert_eq!(a.locker.campaign("").unwrap_err(), empty.into());
    a.locker.with_options(LockOptions::new().ttl(MS(0))).campaign("leader").unwrap_err();
    let inspector = Locker::builder().sim(&cluster).inspect_only().connect().await.unwrap();
    change(&inspector.campaign("leader").unwrap(), None).await.unwrap_err();

    let (started, shut_down) = (cluster.now(), LeadError::from(AcquireError::ShutDown));
    b.locker.shutdown().await;
    assert_eq!(change(&b.election, None).await, Err(shut_down.clone()));
    a.locker.shutdown().await;
    assert!(!a.election.is_leader() && cluster.now() - started < SECOND);
    assert_eq!(change(&a.election, first).await, Ok(None));
    assert_eq!(change(&a.election, None).await, Err(shut_down.clone()));
    assert_eq!(a.locker.campaign("leader").unwrap_err(), shut_down);
}

#[tokio::test(start_paused = true)]
async fn campaign_ignores_wait_and_max_hold() {
    let cluster = new_cluster(3);
    let locker = Locker::builder().sim(&cluster).max_hold(3 * SECOND).connect().await.unwrap();
    let impatient = locker.with_options(LockOptions::new().wait_timeout(2 * SECOND));
    let election = impatient.campaign("leader").unwrap();
    let first = change(&election, None).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(election.token(), first);
    (0..3).for_each(|node| cluster.crash(node));
    sleep(120 * SECOND).await;
    assert!(!election.is_leader());
    (0..3).for_each(|node| cluster.restart(node));
    assert!(change(&election, None).await.unwrap() > first);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_leader_under_random_faults() {
    let mut terms = 0;
    for seed in 0..8 {
        let (cluster, mut rng) = (seeded_cluster(3, seed), StdRng::seed_from_u64(seed));
        let (a, b, mut last) = pair(&cluster).await;
        let all = [a, b, Replica::start(&cluster, "c").await];
        for _ in 0..12 {
            let victim = all.iter().find(|one| one.election.is_leader()).unwrap_or(&all[0]);
            match rng.random_range(0..9) {
                0..3 => victim.process.pause(),
                3..6 => victim.set_links(LinkFaults::partitioned),
                fault => {
                    cluster.crash(fault % 3);
                    cluster.restart(fault % 3);
                }
            }
            for _ in 0..rng.random_range(50..1_000) {
                sleep(MS(20)).await;
                let tokens: Vec<_> = all.iter().filter_map(|one| one.election.token()).collect();
                assert!(tokens.len() <= 1, "seed {seed}: two leaders");
                if let Some(&token) = tokens.first() {
                    assert!(Some(token) >= last, "seed {seed}");
                    terms += u32::from(last.replace(token) != Some(token));
                }
            }
            victim.process.resume();
            victim.set_links(LinkFaults::default);
        }
    }
    assert!(terms > 20, "{terms}");
}
