//! Random operations of readers and writers on the production scripts of one node.
//!
//! The invariant: an owner whose vote counts is in the key, and if it is a writer, it is alone.

use quorumlock::{
    Answer, FencingToken, OwnerId,
    internal::{Key, Operation, Polling},
    sim::{LinkFaults, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    fixture::new_cluster,
    support::{
        admit::Admitted,
        seeds::{for_each_seed, from_and_runs},
        timing::{MS, SECOND},
    },
};

const KEY: &str = "test:lock:a";
const STEPS: usize = 60;

struct Owner {
    id: OwnerId,
    is_reader: bool,
    requests: u32,
    /// A holder sends no more requests as a waiter.
    is_holder: bool,
    vote_until: Option<Instant>,
}

impl Owner {
    /// Takes one of the sorted `ids`, so that the seed determines the order of the owners.
    fn new(rng: &mut StdRng, ids: &mut Vec<OwnerId>) -> Self {
        Self {
            id: ids.remove(rng.random_range(0..ids.len())),
            is_reader: rng.random_ratio(3, 4),
            requests: 0,
            is_holder: false,
            vote_until: None,
        }
    }

    fn key(&self) -> Key {
        if self.is_reader { Key::new(KEY).for_reader() } else { Key::new(KEY) }
    }

    fn has_vote(&self) -> bool {
        self.vote_until.is_some_and(|until| Instant::now() < until)
    }

    fn next_operation(&mut self, rng: &mut StdRng, ids: &mut Vec<OwnerId>) -> Operation {
        let (owner, ttl_ms) = (self.id, rng.random_range(1..=20) * 500);
        let idle_ms = if rng.random() { 5_000 } else { 0 };
        match rng.random_range(0..10) {
            0..=4 if !self.is_holder => {
                self.requests += 1;
                let number = if rng.random_ratio(2, 3) { self.requests } else { 0 };
                let polling = match (number, rng.random_range(0..8)) {
                    (0, 0 | 1) => Some(Polling::Wait),
                    (1.., 0 | 1) => Some(Polling::BreakTie),
                    (1.., 2) => Some(Polling::LeaveTie),
                    _ => None,
                };
                // Only a waiting writer's request can offer its vote.
                let is_waiter = number > 0 && polling.is_none();
                self.vote_until.take_if(|_| is_waiter && !self.is_reader);
                Operation::Acquire { key: self.key(), owner, ttl_ms, idle_ms, number, polling }
            }
            0..=6 => {
                self.is_holder = true;
                self.is_reader |= rng.random_ratio(1, 3);
                Operation::Extend { key: self.key(), owner, ttl_ms }
            }
            7 => {
                self.is_holder = true;
                let token = FencingToken::new(0);
                Operation::Refill { key: self.key(), owner, ttl_ms, idle_ms, token }
            }
            _ => {
                let release = Operation::Release { key: self.key(), owner };
                *self = Self::new(rng, ids);
                release
            }
        }
    }
}

fn check(cluster: &SimCluster, owners: &[Owner], history: &[String]) {
    let value = cluster.keys(0).remove(KEY).unwrap_or_default();
    for owner in owners.iter().filter(|owner| owner.has_vote()) {
        let is_alone = value == format!("{}@me", owner.id);
        let is_listed = owner.is_reader && value.contains(&format!("{}+@me", owner.id));
        assert!(is_alone || is_listed, "{} is not in {value:?} after {history:#?}", owner.id);
    }
}

async fn play(seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let cluster = new_cluster(1);
    let client = cluster.client();
    client.set_link(0, LinkFaults::latency(0, 0));
    let link = client.nodes(SECOND)[0].connect(&[]).await.unwrap();
    let link = Admitted::admit(link).await.with_identity("me");

    // A command that fails halfway through a script is not rolled back.
    let commands =
        ["TIME", "ZADD", "ZPOPMIN", "ZREMRANGEBYLEX", "PUBLISH", "PEXPIRE", "SET", "DEL", "PTTL"];
    let denied = commands[rng.random_range(0..commands.len())];
    let denied_from = rng.random_range(0..2 * STEPS);

    let ids = &mut (0..STEPS + 5).map(|_| OwnerId::random()).collect::<Vec<_>>();
    ids.sort_by_key(ToString::to_string);
    let mut owners = [(); 5].map(|()| Owner::new(rng, ids));
    let mut history = vec![format!("seed {seed}, without {denied} from step {denied_from}")];
    for step in 0..STEPS {
        if step == denied_from {
            cluster.deny_command(0, denied);
        }
        match rng.random_range(0..12) {
            0..=2 => sleep(MS(rng.random_range(0..3_000))).await,
            3 => cluster.jump_clock(0, -rng.random_range(0..20_000)),
            _ => {}
        }

        let owner = &mut owners[rng.random_range(0..5)];
        let operation = owner.next_operation(rng, ids);
        let sent = Instant::now();
        let outcome = link.call(&operation, SECOND).await;
        if let (Ok(Answer::Done | Answer::Counted(_)), Some(ttl_ms)) =
            (&outcome, operation.ttl_ms())
        {
            owner.vote_until = owner.vote_until.max(Some(sent + Duration::from_millis(ttl_ms)));
        }
        history.push(format!("{operation:?}: {outcome:?}"));
        check(&cluster, &owners, &history);
    }
}

#[test]
fn script_search_keeps_each_counted_reader_in_the_key() {
    let (from, runs) = from_and_runs();
    for_each_seed(from, 2 * runs, |seed| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(play(seed));
    });
}
