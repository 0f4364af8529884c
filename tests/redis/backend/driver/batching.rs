//! Batching of several operations into one command.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use futures::future::join_all;
use proptest::{
    prelude::*,
    test_runner::{TestCaseError, TestRunner},
};
use quorumlock::{
    AcquireError, Answer, NodeFailure, NodeState, OwnerId,
    internal::{Operation, Outcome, RedisNode},
};
use tokio::{runtime::Builder, time::sleep};

use crate::{
    backend::protocol::differential::{
        KEYS, NUMBERS, OWNERS, TestOperation, any_operation, order_first_requests,
    },
    support::{
        Fleet, Server,
        acl::{as_user, user_url},
        admit::Admitted,
        client::{builder, connect_all},
        futures::eventually_async,
        timing::HALF_TTL,
    },
};

const LIMIT: Duration = Duration::from_secs(5);
/// The numbers of sequences. The short run suffices for the mutants.
const SHORT: u32 = 60;
const FULL: u32 = 150;
const LONG_MS: u64 = 100_000;

/// The initial server state.
#[derive(Clone, Copy, Debug)]
enum Before {
    /// The lock key has the wrong type.
    List(usize),
    /// The lock key has a foreign value and no TTL.
    Foreign(usize),
    /// The counter is not a number.
    Nonsense(usize),
    /// The counter is at its maximum.
    Full(usize),
    /// The admission marker is missing.
    NoMarker,
    /// The marker has the wrong type.
    NonsenseMarker,
}

/// Generates requests that can be batched.
fn any_batchable_operation() -> impl Strategy<Value = TestOperation> {
    any_operation().prop_filter("probes are not batched", |operation| {
        !matches!(operation, TestOperation::Ping)
    })
}

fn any_before() -> impl Strategy<Value = Before> {
    prop_oneof![
        4 => (0..KEYS.len()).prop_map(Before::List),
        4 => (0..KEYS.len()).prop_map(Before::Foreign),
        4 => (0..KEYS.len()).prop_map(Before::Nonsense),
        4 => (0..KEYS.len()).prop_map(Before::Full),
        4 => Just(Before::NoMarker),
        1 => Just(Before::NonsenseMarker),
    ]
}

struct Side {
    server: Server,
    link: Admitted,
}

impl Side {
    async fn start() -> Self {
        let server = Server::start();
        let node = RedisNode::from_url(&server.url(), LIMIT).expect("a good URL");
        let link = Admitted::admit(node.connect(&[]).await.expect("a connection")).await;
        Self { server, link: link.with_identity("me") }
    }

    async fn prepare(&mut self, before: &[Before]) {
        self.server.command(&["FLUSHALL"]);
        self.link.admit_again().await;
        for before in before {
            match *before {
                Before::List(key) => {
                    self.server.del(KEYS[key]);
                    self.server.command(&["LPUSH", KEYS[key], "x"]);
                }
                Before::Foreign(key) => self.server.set_raw(KEYS[key], "x", None),
                Before::Nonsense(key) => self.server.set_raw(NUMBERS[key], "x", None),
                Before::Full(key) => {
                    self.server.set_raw(NUMBERS[key], "9007199254740991", None);
                }
                Before::NoMarker => self.server.del("test:marker"),
                Before::NonsenseMarker => {
                    self.server.del("test:marker");
                    self.server.command(&["LPUSH", "test:marker", "x"]);
                }
            }
        }
    }

    /// Describes the final state of the keys.
    fn found(&self) -> Vec<String> {
        let keys = KEYS.iter().chain(&NUMBERS).chain(&["test:wait:a", "test:wait:b"]);
        keys.map(|key| self.found_at(key)).collect()
    }

    /// Describes a key, with its TTL in tens of seconds.
    fn found_at(&self, key: &str) -> String {
        let (value, left) = (self.server.command(&["GET", key]), self.server.pttl(key));
        format!(
            "{key} {value:?} {}",
            if left < 0 { left } else { left.saturating_add(5_000).div_euclid(10_000) }
        )
    }
}

/// Formats an outcome without the script and line number that the server appends.
fn describe(outcome: &Outcome) -> String {
    match outcome {
        Ok(Answer::Taken { remaining: Some(_) }) => "taken for a time".to_owned(),
        Ok(Answer::Rival { remaining: Some(_), rival, is_later }) => {
            format!("taken by {rival}, later: {is_later}")
        }
        Ok(Answer::Queued { remaining: Some(_) }) => "Queued for a time".to_owned(),
        Err(NodeFailure::Rejected { message }) => {
            message.split(" script: ").next().unwrap_or_default().trim_end_matches('.').to_owned()
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn batched_and_unbatched_requests_are_equivalent() {
    assert_equivalent(any_batch(), SHORT);
}

#[test]
fn calls_on_several_locks_match_unbatched_requests() {
    assert_equivalent(any_batch_with_groups(), SHORT);
}

#[test]
#[ignore = "slow"]
fn full_comparison_with_unbatched_requests() {
    assert_equivalent(any_batch(), FULL);
    assert_equivalent(any_batch_with_groups(), FULL);
}

fn any_batch() -> impl Strategy<Value = Vec<TestOperation>> {
    prop::collection::vec(any_batchable_operation(), 2..40)
}

/// Repeats each operation on other locks and owners.
fn any_batch_with_groups() -> impl Strategy<Value = Vec<TestOperation>> {
    let targets = prop::collection::vec((prop::sample::select(&KEYS[..]), 0..2_usize), 2..4);
    let group = (targets, any::<bool>(), prop::sample::select(vec![0, 0, LONG_MS]), 0..3_u32);
    let group = group.prop_map(|(targets, is_release, idle_ms, number)| {
        let operations = targets.into_iter().map(|(key, owner)| {
            if is_release {
                TestOperation::Release { key, owner }
            } else {
                TestOperation::Acquire { key, owner, ttl_ms: LONG_MS, idle_ms, number }
            }
        });
        operations.collect::<Vec<TestOperation>>()
    });
    prop::collection::vec(group, 2..10).prop_map(|groups| groups.concat())
}

fn assert_equivalent(operations: impl Strategy<Value = Vec<TestOperation>>, cases: u32) {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let sides = runtime.block_on(async { [Side::start().await, Side::start().await] });
    let sides = RefCell::new(sides);
    let kinds = RefCell::new(BTreeSet::<String>::new());
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases) };
    let sequences = (prop::collection::vec(any_before(), 0..3), operations);
    let tested = TestRunner::new(config).run(&sequences, |(before, mut asked)| {
        order_first_requests(asked.iter_mut());
        let owners: Vec<OwnerId> = (0..OWNERS).map(|_| OwnerId::random()).collect();
        let operations: Vec<Operation> =
            asked.iter().map(|asked| asked.operation(&owners)).collect();
        let [alone, together] = &mut *sides.borrow_mut();
        let (unbatched_replies, batched_replies) = runtime.block_on(async {
            alone.prepare(&before).await;
            together.prepare(&before).await;
            let mut unbatched_replies = Vec::new();
            for operation in &operations {
                unbatched_replies.push(alone.link.call(operation, LIMIT).await);
            }
            let replies = together.link.call_batch(operations, LIMIT).await;
            (unbatched_replies, replies.expect("a reply"))
        });
        let unbatched_replies: Vec<String> = unbatched_replies.iter().map(describe).collect();
        let batched_replies: Vec<String> = batched_replies.iter().map(describe).collect();
        prop_assert_eq!(&unbatched_replies, &batched_replies);
        prop_assert_eq!(alone.found(), together.found());
        kinds.borrow_mut().extend(unbatched_replies);
        Ok::<(), TestCaseError>(())
    });
    tested.unwrap_or_else(|failed| panic!("{failed}"));
    let kinds = kinds.into_inner();
    let has = |part: &str| kinds.iter().any(|kind| kind.contains(part));
    let all =
        ["Done", "Missing", "taken for a time", "Taken { remaining: None }", "Counted", "Queued"];
    let failures = ["WRONGTYPE", "is not a number", "cannot go beyond", "NotAdmitted"];
    assert!(all.iter().chain(&failures).all(|kind| has(kind)), "one-sided: {kinds:?}");
}

#[tokio::test]
async fn concurrent_requests_are_batched_and_get_their_own_replies() {
    const LOCKS: usize = 100;
    let fleet = Fleet::start(3);
    let locker = connect_all(builder().nodes(fleet.urls())).await;
    let sent = || fleet.iter().map(|server| server.calls("evalsha")).sum::<u64>();
    let before = sent();
    let name = |number: usize| format!("r{number}");
    // Another owner holds every third lock.
    for server in &fleet {
        (0..LOCKS).step_by(3).for_each(|number| {
            server.set_raw(&format!("quorumlock:lock:{}", name(number)), "x", None);
        });
    }
    let names: Vec<String> = (0..LOCKS).map(name).collect();
    let acquired = join_all(names.iter().map(|name| locker.try_acquire(name))).await;
    let mut held = Vec::new();
    for (number, acquired) in acquired.into_iter().enumerate() {
        match acquired {
            Ok(guard) if number % 3 != 0 => held.push(guard),
            Err(AcquireError::Contended(_)) if number % 3 == 0 => {}
            other => panic!("{number}: {other:?}"),
        }
    }
    assert!(sent() - before <= 3 * 10, "{} commands for {LOCKS} locks", sent() - before);
    let before = sent();
    join_all(held.into_iter().map(|guard| async { guard.release().await.expect("released") }))
        .await;
    assert!(sent() - before <= 3 * 10, "{} commands for the releases", sent() - before);
    let is_released = || fleet.iter().all(|server| !server.exists("quorumlock:lock:r1"));
    eventually_async("the release on all nodes", HALF_TTL, is_released).await;
}

#[tokio::test]
async fn uncontended_releases_share_one_del_with_or_without_mget() {
    for (permission, uses_mget) in [("+mget", true), ("-mget", false)] {
        let server = Server::start();
        let builder = as_user(&server, "some", &[permission]).node_timeout(LIMIT);
        let locker = builder.connect().await.unwrap();
        let all = locker.acquire_all((0..20).map(|name: u32| name.to_string())).await.unwrap();
        // The periodic inspection can use MGET too.
        let earlier_mgets = server.calls("mget");
        all.release().await.unwrap();
        assert_eq!(server.calls("del"), 1);
        assert_eq!(server.calls("mget") > earlier_mgets, uses_mget);
        assert!(!server.keys().iter().any(|key| key.contains(":lock:")));
    }
}

/// An ACL that restricts the client to its own locks.
const OWN_ONLY: [&str; 4] =
    ["resetkeys", "~quorumlock:marker", "~quorumlock:max", "~quorumlock:*:mine*"];

// The server checks the ACL for all keys of a command before executing any of it.
#[tokio::test]
async fn denied_key_does_not_fail_the_rest_of_the_batch() {
    let fleet = Fleet::start(3);
    let rights: Vec<String> =
        fleet.iter().map(|server| user_url(server, "some", &OWN_ONLY)).collect();
    let locker = connect_all(builder().nodes(rights).node_timeout(HALF_TTL)).await;
    let names: Vec<String> = (0..10)
        .map(|number| format!("{}{number}", if number % 5 == 2 { "yours" } else { "mine" }))
        .collect();
    for round in 0..3 {
        let acquired = join_all(names.iter().map(|name| locker.try_acquire(name))).await;
        for (name, acquired) in names.iter().zip(acquired) {
            match acquired {
                Ok(guard) => {
                    assert!(name.starts_with("mine"), "{name}");
                    guard.release().await.expect("released");
                }
                Err(error) => {
                    assert!(name.starts_with("yours"), "{name} in round {round}: {error}");
                    assert!(error.to_string().contains("NOPERM"), "{error}");
                }
            }
        }
    }
    // A denied request cannot have set a key, so no pending release may block the node.
    eventually_async("pending releases to finish", HALF_TTL, || {
        locker.nodes().iter().all(|node| node.owed_releases == 0)
    })
    .await;
    assert!(locker.nodes().iter().all(|node| node.state == NodeState::Voting));
}

#[tokio::test]
async fn acquire_from_a_denied_batch_is_not_retried_after_its_release() {
    let server = Server::start();
    let locker = as_user(&server, "some", &OWN_ONLY).connect().await.expect("its vote");
    server.freeze();
    let [mut mine, mut yours] = ["mine", "yours"].map(|name| Box::pin(locker.try_acquire(name)));
    assert!(futures::poll!(&mut mine).is_pending() && futures::poll!(&mut yours).is_pending());
    sleep(Duration::from_millis(20)).await;
    drop(mine);
    sleep(Duration::from_millis(20)).await;
    server.thaw();
    let error = yours.await.expect_err("not allowed").to_string();
    assert!(error.contains("NOPERM"), "{error}");
    // Requests are ordered, so all earlier ones have run once this completes.
    locker.try_acquire("mine-too").await.expect("a lock").release().await.expect("released");
    assert!(!server.exists("quorumlock:lock:mine"));
}

#[tokio::test]
async fn denied_release_does_not_block_the_node() {
    let server = Server::start();
    let locker = as_user(&server, "some", &OWN_ONLY).connect().await.expect("its vote");
    let guard = locker.try_acquire("mine").await.expect("a lock");
    let others = ["resetkeys", "~quorumlock:marker", "~quorumlock:max", "~quorumlock:*:other"];
    user_url(&server, "some", &others);
    let error = guard.release().await.expect_err("not allowed").to_string();
    assert!(error.contains("NOPERM"), "{error}");
    locker.try_acquire("other").await.expect("a lock").release().await.expect("released");
    assert!(locker.nodes().iter().all(|node| node.owed_releases == 0));
}
