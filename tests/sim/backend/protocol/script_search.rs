//! Random operations on the production scripts of one node, without a client or a network.
//!
//! Schedules rarely produce the long sequences that corrupt a queue. This search runs nothing else,
//! and checks one invariant: only an owner's own new request or release takes away a vote that it
//! counts.

use quorumlock::{
    FencingToken, OwnerId,
    internal::{ExpectedMarker, FleetKeys, Key, Operation, Polling},
    sim::{LinkFaults, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Duration, sleep};

use crate::{
    fixture::new_cluster,
    support::{
        admit::Admitted,
        seeds::{for_each_seed, from_and_runs},
    },
};

const KEY: &str = "test:lock:a";
const LIMIT: Duration = Duration::from_secs(1);
const TTL_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A new request, from a connection that is open or that closes right afterwards.
    Wait {
        is_connected: bool,
    },
    /// A duplicate of the latest request, or of the one before.
    Duplicate {
        age: usize,
    },
    /// A release. It has no marker ID if the client has just reconnected.
    Release {
        has_marker_id: bool,
    },
    /// A try's new request in a tie.
    Tie(Polling),
    Refill,
    /// The lock's key expires.
    Expire,
}

const STEPS: [(Step, usize); 10] = [
    (Step::Wait { is_connected: true }, 7),
    (Step::Wait { is_connected: false }, 1),
    (Step::Duplicate { age: 0 }, 3),
    (Step::Duplicate { age: 1 }, 1),
    (Step::Release { has_marker_id: false }, 5),
    (Step::Release { has_marker_id: true }, 1),
    (Step::Tie(Polling::BreakTie), 2),
    (Step::Tie(Polling::LeaveTie), 1),
    (Step::Refill, 1),
    (Step::Expire, 1),
];

struct Owner {
    id: OwnerId,
    /// The kind of each request so far.
    requests: Vec<Option<Polling>>,
    /// A holder sends no more requests as a waiter.
    is_holder: bool,
    /// An older request has run since the latest. The client ignores a hand-off to that request.
    is_outdated: bool,
}

impl Owner {
    fn new(id: OwnerId) -> Self {
        Self { id, requests: Vec::new(), is_holder: false, is_outdated: false }
    }

    fn next_request(&mut self, polling: Option<Polling>) -> Operation {
        self.requests.push(polling);
        self.is_outdated = false;
        self.request(self.requests.len())
    }

    /// Returns the request with this sequence number, or a try for 0.
    fn request(&self, number: usize) -> Operation {
        Operation::Acquire {
            key: Key::new(KEY),
            owner: self.id,
            ttl_ms: TTL_MS,
            idle_ms: 0,
            number: number.try_into().unwrap(),
            polling: number.checked_sub(1).and_then(|index| self.requests[index]),
        }
    }
}

async fn connect(cluster: &SimCluster) -> Admitted {
    let client = cluster.client();
    client.set_link(0, LinkFaults::latency(0, 0));
    let link = client.nodes(LIMIT)[0].connect(&[]).await.unwrap();
    Admitted::admit(link).await.with_identity("me")
}

/// Returns the index of the first step that breaks the invariant.
#[expect(clippy::too_many_lines, reason = "one arm for each step")]
async fn play(steps: &[(Step, usize)], denied: Option<&str>) -> Option<usize> {
    let cluster = new_cluster(1);
    let link = connect(&cluster).await;
    denied.inspect(|command| cluster.deny_command(0, command));
    let no_marker_id = ExpectedMarker::none(&FleetKeys::with_prefix("test:").with_identity("me"));
    // An owner's rank is its position in the queue. Its successors keep that rank.
    let mut ids: Vec<OwnerId> = (0..3 * (steps.len() + 1)).map(|_| OwnerId::random()).collect();
    ids.sort_unstable();
    let new_owner = |rank: usize, serial: usize| Owner::new(ids[rank * (steps.len() + 1) + serial]);
    let mut owners = [0, 1, 2].map(|rank| new_owner(rank, 0));
    let (mut counted, mut before) = (None::<String>, None::<String>);
    for (index, &(step, rank)) in steps.iter().enumerate() {
        let owner = &mut owners[rank];
        let (key, value) = (Key::new(KEY), Some(format!("{}@me", owner.id)));
        match step {
            Step::Wait { is_connected } if !owner.is_holder => {
                counted.take_if(|counted| Some(&*counted) == value.as_ref());
                let request = owner.next_request(None);
                if is_connected {
                    link.call(&request, LIMIT).await.unwrap();
                } else {
                    connect(&cluster).await.call(&request, LIMIT).await.unwrap();
                    sleep(Duration::from_millis(1)).await;
                }
            }
            // A try never offers its vote, which therefore still counts.
            Step::Tie(polling) if !owner.is_holder => {
                link.call(&owner.next_request(Some(polling)), LIMIT).await.unwrap();
            }
            Step::Duplicate { age } if owner.requests.len() > age => {
                owner.is_outdated |= age > 0;
                let number = owner.requests.len() - age;
                link.call(&owner.request(number), LIMIT).await.unwrap();
            }
            Step::Release { has_marker_id } if before == value => {
                let release = Operation::Release { key, owner: owner.id };
                if has_marker_id {
                    link.call(&release, LIMIT).await.unwrap();
                } else {
                    link.link.call(&release, &no_marker_id).await.unwrap();
                }
                (*owner, counted) = (new_owner(rank, index + 1), None);
            }
            Step::Refill if !owner.requests.is_empty() => {
                owner.is_holder = true;
                let (owner, token) = (owner.id, FencingToken::new(0));
                let refill = Operation::Refill { key, owner, ttl_ms: TTL_MS, idle_ms: 0, token };
                link.call(&refill, LIMIT).await.unwrap();
            }
            Step::Expire => {
                cluster.delete_key(0, KEY);
                counted = None;
            }
            Step::Wait { .. }
            | Step::Tie(_)
            | Step::Duplicate { .. }
            | Step::Release { .. }
            | Step::Refill => {
                continue;
            }
        }
        let now = cluster.keys(0).remove(KEY);
        if counted.is_some() && now != counted {
            return Some(index);
        }
        // The client never receives the reply to a duplicate, and a reservation is not a vote.
        let is_own_grant =
            now == value && matches!(step, Step::Wait { .. } | Step::Tie(_) | Step::Refill);
        let is_ignored =
            |owner: &Owner| owner.is_outdated && now == Some(format!("{}@me", owner.id));
        let is_hand_off = now != before && now != value && !owners.iter().any(is_ignored);
        if (is_own_grant || is_hand_off) && now.as_ref().is_some_and(|now| !now.starts_with('!')) {
            counted.clone_from(&now);
        }
        before = now;
    }
    None
}

fn pick<'a, T>(rng: &mut StdRng, of: &'a [T]) -> &'a T {
    &of[rng.random_range(0..of.len())]
}

/// Returns one of the scripts' optional commands for a quarter of the seeds.
fn denied_command(rng: &mut StdRng) -> Option<&'static str> {
    let command = *pick(rng, &["TIME", "ZADD", "ZPOPMIN", "ZREMRANGEBYLEX", "PUBLISH"]);
    rng.random_ratio(1, 4).then_some(command)
}

#[test]
fn only_its_owner_takes_away_a_counted_vote() {
    let weighted: Vec<Step> =
        STEPS.iter().flat_map(|(step, weight)| vec![*step; *weight]).collect();
    let (from, runs) = from_and_runs();
    for_each_seed(from, 2 * runs, |seed| {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut steps: Vec<_> =
            (0..80).map(|_| (*pick(rng, &weighted), rng.random_range(0..3))).collect();
        let denied = denied_command(rng);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let Some(last) = runtime.block_on(play(&steps, denied)) else { return };
        steps.truncate(last + 1);
        for index in (0..last).rev() {
            let shorter = [&steps[..index], &steps[index + 1..]].concat();
            if runtime.block_on(play(&shorter, denied)).is_some() {
                steps = shorter;
            }
        }
        panic!("seed {seed} without {denied:?} takes away a vote: {steps:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn release_without_a_hand_off_keeps_the_queue() {
    let cluster = new_cluster(1);
    let link = connect(&cluster).await;
    let holder = Owner::new(OwnerId::random());
    link.call(&holder.request(0), LIMIT).await.unwrap();
    link.call(&Owner::new(OwnerId::random()).next_request(None), LIMIT).await.unwrap();
    let mut expected = cluster.keys(0);
    expected.remove(KEY).unwrap();

    let no_marker_id = ExpectedMarker::none(&FleetKeys::with_prefix("test:").with_identity("me"));
    let release = Operation::Release { key: Key::new(KEY), owner: holder.id };
    link.link.call(&release, &no_marker_id).await.unwrap();
    assert_eq!(cluster.keys(0), expected);
}
