//! Checks source compatibility with the first release, mostly at compile time. Types are explicit,
//! and matches name every variant and field.
#![allow(
    deprecated,
    unused_qualifications,
    let_underscore_drop,
    clippy::arithmetic_side_effects,
    clippy::wildcard_enum_match_arm,
    clippy::match_same_arms,
    reason = "mimics downstream code"
)]

use std::{
    fmt::{Debug, Display},
    hash::Hash,
    time::Duration,
};

use quorumlock::{
    AcquireError, ClockDrift, ConnectError, Drained, ExtendError, FailedAttempt, FencedGuard,
    FencingToken, LockGuard, LockOptions, NodeOutcome, NodeReport, NodeReports, NodeState,
    NodeStatus, OptionsError, OwnerId, Redlock, RedlockBuilder, ReleaseError, Seat, WithLockError,
    fenced::{
        StaleToken,
        memory::Resources,
        postgres::{CHECK, CheckError, MIGRATION},
        redis::{Fence, FencedScript, WriteError},
    },
    fred::types::config::Config,
    node::{Answer, NodeFailure, NodeName, redis::ConfigError},
    sim::{BrokenAssumption, LinkFaults, Persistence, SimClient, SimCluster},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const SECOND: Duration = Duration::from_secs(1);
/// Options must remain usable in constants.
const OPTIONS: LockOptions = LockOptions::new()
    .ttl(Duration::from_secs(9))
    .wait_timeout(SECOND)
    .renew_every(SECOND)
    .max_hold(Duration::from_secs(60));

fn is_value<T: Clone + Eq + Debug + Send + Sync + Unpin + 'static>() {}
fn is_small<T: Copy + Eq + Debug + Send + Sync + Unpin + 'static>() {}
fn is_key<T: Ord + Hash + Display + Clone>() {}
fn comes_from<T: From<S>, S>() {}
fn has_default<T: Default>() {}

#[test]
fn released_types_keep_their_traits() {
    is_value::<AcquireError>();
    is_value::<ExtendError>();
    is_value::<ReleaseError>();
    is_value::<WithLockError<String>>();
    is_value::<ConnectError>();
    is_value::<OptionsError>();
    is_value::<ConfigError>();
    is_value::<NodeFailure>();
    is_value::<NodeState>();
    is_value::<NodeReports>();
    is_value::<FailedAttempt>();
    is_value::<Drained>();
    is_value::<Fence>();
    is_value::<FencedScript>();
    is_small::<LockOptions>();
    is_small::<ClockDrift>();
    is_small::<FencingToken>();
    is_small::<OwnerId>();
    is_small::<Seat>();
    is_small::<StaleToken>();
    is_small::<Answer>();
    is_small::<LinkFaults>();
    is_small::<Persistence>();
    is_key::<FencingToken>();
    is_key::<OwnerId>();
    is_key::<NodeName>();
    has_default::<LockOptions>();
    has_default::<ClockDrift>();
    has_default::<Drained>();
    has_default::<Resources<String>>();
    has_default::<LinkFaults>();
    comes_from::<AcquireError, OptionsError>();
    comes_from::<ExtendError, OptionsError>();
    comes_from::<ConnectError, OptionsError>();
    comes_from::<ConnectError, ConfigError>();
    comes_from::<WriteError, StaleToken>();
    comes_from::<WriteError, quorumlock::fred::error::Error>();
    comes_from::<CheckError, StaleToken>();
    comes_from::<CheckError, tokio_postgres::Error>();
    comes_from::<NodeOutcome, Result<Answer, NodeFailure>>();
}

fn builders(urls: &[String], config: Config) -> [RedlockBuilder; 4] {
    let all = Redlock::builder()
        .nodes(urls)
        .ttl(SECOND)
        .max_ttl(SECOND * 20)
        .wait(SECOND)
        .node_timeout(SECOND / 10)
        .renew_every(SECOND / 2)
        .without_renewal()
        .max_hold(SECOND)
        .fence_idle_ttl(SECOND)
        .clock_drift(ClockDrift::new(10_000, Duration::from_millis(2)))
        .connect_timeout(SECOND)
        .key_prefix("a:")
        .max_in_flight(64)
        .new_fleet()
        .trust_durability()
        .allow_eviction();
    let named = Redlock::builder().named_nodes([("a", "redis://a")]);
    let configs = Redlock::builder().fred_configs([config.clone()]);
    [all, named, configs, Redlock::builder().single_fred_config(config).single_node("redis://a")]
}

fn acquiring(error: &AcquireError) -> (&'static str, bool) {
    let told = match error {
        AcquireError::Contended(attempt) | AcquireError::NoQuorum(attempt) => {
            let FailedAttempt { quorum: _, nodes, attempts: _, waited: _, .. } = attempt;
            assert_eq!((error.nodes(), error.attempt()), (Some(nodes), Some(attempt)));
            if error.is_contended() { "held" } else { "silent" }
        }
        AcquireError::ValidityUsedUp { ttl: _, elapsed: _, drift: _, attempt: _ } => "late",
        AcquireError::Options(error) => option(error),
        AcquireError::ShutDown => "shut down",
        _ => "something new",
    };
    (told, error.is_retryable() || error.is_no_quorum())
}

fn option(error: &OptionsError) -> &'static str {
    match error {
        OptionsError::ResourceEmpty | OptionsError::ResourceTooLong { len: _, max: _ } => "name",
        OptionsError::TtlTooShort { ttl: _, drift: _ }
        | OptionsError::TtlTooLong { ttl: _, max_ttl: _ } => "ttl",
        OptionsError::NodeTimeoutTooLong { node_timeout: _, ttl: _ } => "timeout",
        OptionsError::RenewalTooLate { renew_every: _, ttl: _ } => "renewal",
        OptionsError::Zero { name } => name,
        _ => "something new",
    }
}

fn holding(extended: &ExtendError, released: &ReleaseError) -> [bool; 4] {
    let is_gone = match extended {
        ExtendError::Lost { nodes } => extended.nodes() == nodes.as_ref(),
        ExtendError::Inconclusive { remaining: _, nodes: _ } | ExtendError::Options(_) => false,
        _ => false,
    };
    let is_known = match released {
        ReleaseError::Lost { nodes } | ReleaseError::Unconfirmed { nodes } => {
            released.nodes() == nodes
        }
        _ => false,
    };
    [is_gone, extended.is_lost(), is_known, released.is_lost()]
}

fn connecting(error: &ConnectError) -> String {
    match error {
        ConnectError::NoNodes | ConnectError::OneNode | ConnectError::NoRuntime => String::new(),
        ConnectError::Duplicate { node } | ConnectError::Name { node } => node.to_string(),
        ConnectError::Config(ConfigError::Url { url, reason }) => format!("{url}{reason}"),
        ConnectError::Config(ConfigError::NotStandalone { found }) => (*found).to_owned(),
        ConnectError::Options(error) => option(error).to_owned(),
        ConnectError::Unfit { node: _, reason } => reason.clone(),
        ConnectError::NoQuorum { connected: _, quorum: _, waited: _, nodes } => nodes.to_string(),
        _ => "something new".to_owned(),
    }
}

fn outcome(report: &NodeReport) -> Option<Duration> {
    let NodeReport { node: _, outcome, .. } = report;
    match outcome {
        NodeOutcome::Answered(Answer::Taken { remaining }) => *remaining,
        NodeOutcome::Answered(Answer::Counted(token)) => Some(Duration::from_millis(token.get())),
        NodeOutcome::Answered(Answer::Done | Answer::PassedOn | Answer::Missing)
        | NodeOutcome::Pending => None,
        NodeOutcome::Failed(failure) => match failure {
            NodeFailure::Timeout { after } => Some(*after),
            NodeFailure::Disconnected { cause: _ }
            | NodeFailure::Unreachable { cause: _ }
            | NodeFailure::Unresponsive
            | NodeFailure::Overloaded { in_flight: _ }
            | NodeFailure::NotAsked
            | NodeFailure::NotAdmitted { why: _ }
            | NodeFailure::ShutDown
            | NodeFailure::NoScript
            | NodeFailure::Rejected { message: _ }
            | NodeFailure::Unfit { reason: _ } => failure.may_have_run().then_some(SECOND),
            _ => None,
        },
        _ => None,
    }
}

fn state(status: &NodeStatus) -> (&'static str, [usize; 3]) {
    let NodeStatus { node: _, state, since, replicas, .. } = status;
    let NodeStatus { in_flight, max_in_flight, owed_releases, .. } = status;
    let (_, _): (&Instant, &u32) = (since, replicas);
    let told = match state {
        NodeState::Connecting | NodeState::Joining | NodeState::CatchingUp => "soon",
        NodeState::Voting => "votes",
        NodeState::Quarantined { until: _, why: _ } => "waits",
        NodeState::Refused { why: _ } => "refused",
        NodeState::Unresponsive | NodeState::Unreachable { cause: _ } => "away",
        NodeState::ShutDown => "shut down",
        _ => "something new",
    };
    (told, [*in_flight, *max_in_flight, *owed_releases])
}

fn writing(error: &WriteError) -> Option<&StaleToken> {
    match error {
        WriteError::Stale(stale) if error.is_stale() => Some(stale),
        WriteError::Stale(_)
        | WriteError::TooLarge { presented: _ }
        | WriteError::IsFence { key: _ }
        | WriteError::BadFence { key: _, found: _ }
        | WriteError::WrongType { key: _, found: _ }
        | WriteError::Unreadable
        | WriteError::Redis(_) => None,
        _ => None,
    }
}

fn checking(error: &CheckError) -> bool {
    match error {
        CheckError::Stale(StaleToken { presented, newest }) => presented < newest,
        CheckError::TooLarge { presented: _ } | CheckError::NotRecorded => error.is_stale(),
        CheckError::Database(_) => error.is_retryable(),
        _ => false,
    }
}

/// A compile-time check that is never called.
async fn fences(
    client: &quorumlock::FenceConnection,
    token: FencingToken,
) -> Result<(), WriteError> {
    let fence: Fence = Fence::of("account:7");
    fence.claim(client, token).await?;
    fence.set(client, "a", b"x", token).await?;
    fence.hset(client, "a", "f", String::new(), token).await?;
    let script = FencedScript::new("return 1");
    let _: quorumlock::fred::types::Value =
        fence.run(client, &script, &["a"], &[b"x"], token).await?;
    assert!(fence == Fence::at(fence.key()) && !script.text().is_empty());
    Ok(())
}

#[test]
fn released_constructors_and_accessors_are_unchanged() {
    let _: fn(&[String], Config) -> [RedlockBuilder; 4] = builders;
    let _: fn(&ConnectError) -> String = connecting;
    let _: fn(&WriteError) -> Option<&StaleToken> = writing;
    let _: fn(&CheckError) -> bool = checking;
    assert!(size_of_val(&fences) == 0);
    assert!(MIGRATION.contains("quorumlock_fence") && CHECK.contains("$2"));
    assert_eq!(FencingToken::MAX.get(), (1 << 53) - 1);
    assert_eq!(ClockDrift::default().over(SECOND), Duration::from_millis(12));
    let owner = OwnerId::random().on_seat(Seat::new(59));
    assert_eq!((owner.seat().number(), owner.seat().digits(), Seat::COUNT), (59, [0, 5, 9], 1_000));

    let values: Resources<i64> = Resources::new();
    let [old, new] = [1, 2].map(FencingToken::new);
    assert_eq!(values.write("a", new, |value| std::mem::replace(value, 7)), Ok(0));
    assert_eq!((values.newest("a"), values.get("a")), (Some(new), Some(7)));
    assert_eq!(values.write("a", old, |_| ()), Err(StaleToken { presented: old, newest: new }));
}

#[tokio::test(start_paused = true)]
async fn first_release_program_behaves_the_same() {
    let cluster = SimCluster::with_seed(3, 7);
    cluster.set_persistence(0, Persistence::Always);
    let process: SimClient = cluster.client();
    let redlock: Redlock = Redlock::builder()
        .new_fleet()
        .max_ttl(SECOND * 20)
        .sim_client(&process)
        .connect()
        .await
        .unwrap();

    let mut guard: LockGuard = redlock.acquire_with("a", OPTIONS).await.unwrap();
    let lost: CancellationToken = guard.lost_token();
    guard.extend(SECOND * 20).await.unwrap();
    assert!(guard.remaining() > SECOND * 15 && !guard.is_lost() && !lost.is_cancelled());
    assert_eq!((guard.resource(), guard.nodes().as_slice().len()), ("a", 3));
    assert!(guard.nodes().done() >= 2 && guard.nodes().failed() == 0);
    let error = redlock.try_acquire("a").await.unwrap_err();
    assert_eq!(acquiring(&error), ("held", true));
    assert!(error.nodes().unwrap().iter().any(|report| outcome(report) > Some(SECOND * 15)));
    (0..3).for_each(|node| cluster.delete_key(node, "quorumlock:lock:a"));
    let extended = guard.extend(SECOND * 20).await.unwrap_err();
    let released = guard.release().await.unwrap_err();
    assert_eq!(holding(&extended, &released), [true; 4]);
    let error = redlock.acquire("").await.unwrap_err();
    assert_eq!(acquiring(&error), ("name", false));

    let first: FencedGuard = redlock.acquire_fenced("a").await.unwrap();
    let (token, _): (FencingToken, bool) = (first.token(), first.was_raised());
    first.release().await.unwrap();
    let second = redlock.acquire_fenced_with("a", OPTIONS).await.unwrap();
    assert!(second.token() > token);
    drop(second);
    let done: Result<u32, WithLockError<u32>> = redlock.with_lock("a", OPTIONS, async |_| 7).await;
    assert_eq!(done, Ok(7));

    process.set_link(0, LinkFaults::partitioned());
    process.set_link(1, LinkFaults::partitioned());
    assert_eq!(acquiring(&redlock.try_acquire("b").await.unwrap_err()), ("silent", true));
    let mut events = redlock.node_events();
    let status: NodeStatus = events.next().await.unwrap();
    assert_eq!(state(&status).1[1], 1_024);
    let Drained { unanswered, .. } = redlock.shutdown().await;
    assert!(unanswered.iter().all(|(node, releases)| !node.as_str().is_empty() && *releases > 0));
    assert_eq!(acquiring(&redlock.acquire("a").await.unwrap_err()), ("shut down", false));
    assert!(redlock.nodes().iter().all(|status| state(status).0 == "shut down"));
    let broken: Vec<BrokenAssumption> = cluster.broken_assumptions();
    // Only the keys that were deleted above.
    assert_eq!(broken.len(), 3, "{broken:?}");
}

/// `cargo-semver-checks` skips hidden items, so their paths are pinned here.
#[expect(unused_imports, reason = "the imports must compile")]
mod hidden {
    use quorumlock::{
        Key, in_one_slot,
        node::{
            Ballot, Facts, FleetKeys, HandedOver, Link, LinkId, MarkState, Marker, News, Node,
            Operation, Outcome, Reign, Server, Wanted,
            redis::{RedisLink, RedisNode},
            script::Script,
        },
    };
}
