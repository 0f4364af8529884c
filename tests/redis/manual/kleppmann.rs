//! Runs scenarios from `docs/kleppmann` on real servers, with paused processes, clock jumps and
//! delayed packets. Sections are numbered by chapter.

use std::{env, time::Duration};

use quorumlock::{
    FenceConnection, FencingToken, LockOptions, Locker, LockerBuilder,
    fenced::redis::{Fence, WriteError},
};
use tokio::{runtime::Runtime, time::sleep};

use crate::support::{
    Conn, Fleet, Proxy, Reply, Server, Twin,
    checks::{key, no_keys},
    client::connect_all,
    eventually,
    timing::LIMIT,
    twin::say,
};

const NAMES: [&str; 5] = ["A", "B", "C", "D", "E"];
/// The key that signals a child process to continue.
const GO: &str = "go";

/// Returns a builder whose timeouts tolerate a loaded machine.
fn builder() -> LockerBuilder {
    let ttl = Duration::from_secs(20);
    Locker::builder().new_fleet().ttl(ttl).max_ttl(ttl).node_timeout(Duration::from_secs(5))
}

/// Connects to named nodes and waits until all of them are voting.
async fn connect(builder: LockerBuilder, urls: &[String]) -> Locker {
    connect_all(builder.named_nodes(NAMES.iter().zip(urls))).await
}

/// Connects two clients and cuts each off from the node indices in its entry of `away`.
async fn partitioned_clients(
    servers: &[&Server],
    away: [&[usize]; 2],
) -> ([Locker; 2], [Vec<Proxy>; 2]) {
    let through = || servers.iter().map(|server| Proxy::start(server.port())).collect::<Vec<_>>();
    let proxies = [through(), through()];
    let urls = |proxies: &[Proxy]| proxies.iter().map(Proxy::url).collect::<Vec<_>>();
    let one = connect(builder(), &urls(&proxies[0])).await;
    let two = connect(builder(), &urls(&proxies[1])).await;
    for (proxies, away) in proxies.iter().zip(away) {
        for index in away {
            proxies[*index].cut();
        }
    }
    ([one, two], proxies)
}

/// The protected store, which has one plain key and one fenced key.
struct Store {
    client: FenceConnection,
    fence: Fence,
}

impl Store {
    fn connect(url: &str) -> Self {
        let client = FenceConnection::new(url).unwrap().timeout(LIMIT);
        Self { client, fence: Fence::of("fenced") }
    }

    /// Attempts a fenced write and returns whether it was rejected as stale.
    async fn is_refused(&self, value: &str, token: FencingToken) -> bool {
        match self.fence.set(&self.client, "fenced", value, token).await {
            Ok(()) => false,
            Err(WriteError::Stale(_)) => true,
            Err(error) => panic!("{error}"),
        }
    }
}

fn set_plain(conn: &mut Conn, value: &str) {
    assert_eq!(conn.command(&["SET", "plain", value]).unwrap(), Reply::Text("OK".to_owned()));
}

#[track_caller]
fn assert_overwritten_but_for_the_fence(store: &Server) {
    assert_eq!(store.get("plain").as_deref(), Some("1"), "the stale write is accepted");
    assert_eq!(store.get("fenced").as_deref(), Some("2"), "the stale write is rejected");
}

// 2. The paused holder.

const HOLDER: &str = "QUORUMLOCK_TEST_PAUSED_HOLDER";
/// A node timeout shorter than the holder's one-second TTL.
const NODE_TIMEOUT: Duration = Duration::from_millis(900);

/// Entry point of the child process that the next test pauses between its check and its write.
#[test]
fn paused_holder_child_process() {
    let Ok(urls) = env::var(HOLDER) else { return };
    let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
    let (store, nodes) = urls.split_first().unwrap();
    let hold = async {
        let mut plain = Conn::open(store.trim_start_matches("redis://"), LIMIT).unwrap();
        let store = Store::connect(store);
        let locker =
            connect(builder().ttl(Duration::from_secs(1)).node_timeout(NODE_TIMEOUT), nodes).await;
        let guard = locker.acquire_fenced("r").await.unwrap();
        assert!(!guard.remaining().is_zero(), "the lock is valid");
        say("checked");
        while plain.command(&["EXISTS", GO]).unwrap().into_int() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        set_plain(&mut plain, "1");
        say(&format!("refused: {}", store.is_refused("1", guard.token()).await));
        let token = guard.lost_token();
        tokio::join!(guard.lost(), token.cancelled());
        say(&format!("lost: {}", guard.release().await.unwrap_err().is_lost()));
    };
    Runtime::new().unwrap().block_on(hold);
}

#[tokio::test(flavor = "multi_thread")]
async fn fencing_rejects_write_from_paused_holder() {
    let (fleet, server) = (Fleet::start(5), Server::start());
    let entry = "manual::kleppmann::paused_holder_child_process";
    let urls = format!("{},{}", server.url(), fleet.urls().join(","));
    let holder = Twin::start(entry, (HOLDER, &urls));
    holder.says("checked", LIMIT);
    let two = connect(builder(), &fleet.urls()).await;
    two.try_acquire_fenced("r").await.expect_err("client 1 holds the lock");

    holder.freeze();
    let second = two.acquire_fenced("r").await.unwrap();
    let store = Store::connect(&server.url());
    let mut plain = Conn::open(&server.addr(), LIMIT).unwrap();
    set_plain(&mut plain, "2");
    assert!(!store.is_refused("2", second.token()).await);
    server.set_raw(GO, "", None);
    assert!(holder.is_silent());

    holder.thaw();
    assert_eq!(holder.says("refused:", LIMIT), "true");
    assert_overwritten_but_for_the_fence(&server);
    // Renewal must not recreate the expired key after the pause.
    assert_eq!(holder.says("lost:", LIMIT), "true");
    let owner = second.owner_id().to_string();
    let is_hers = |node: &&Server| node.get(&key("r")).is_some_and(|who| who.starts_with(&owner));
    assert!(!second.is_lost() && fleet.iter().filter(is_hers).count() >= 3);
}

// 3. Fencing tokens.

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_despite_diverged_counters() {
    let fleet = Fleet::start(3);
    for (server, counter) in fleet.iter().zip(["10", "5", "5"]) {
        server.set_raw("counter", counter, None);
    }
    let grants = |indices: [usize; 2]| {
        indices.map(|index| fleet[index].command(&["INCR", "counter"]).into_int()).into_iter().max()
    };
    assert_eq!((grants([0, 1]), grants([1, 2])), (Some(11), Some(7)));

    let servers: Vec<&Server> = fleet.iter().collect();
    let ([one, two], _proxies) = partitioned_clients(&servers, [&[2], &[0]]).await;
    // Above the token floor, which would otherwise override the counters.
    let base: u64 = 1 << 52;
    for (server, counter) in fleet.iter().zip([10, 5, 5]) {
        server.set_raw("quorumlock:max", &(base + 64).to_string(), None);
        server.set_raw("quorumlock:fence:r", &(base + counter).to_string(), None);
    }
    // Retries on a loaded machine can skip tokens, so exact values are not checked.
    let first = one.acquire_fenced("r").await.unwrap();
    let newest = first.token();
    assert!(newest.get() >= base + 11, "{newest}");
    first.release().await.unwrap();
    let second = two.acquire_fenced("r").await.unwrap();
    assert!(second.token() > newest, "{} after {newest}", second.token());
}

// 4. Clock jumps.

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn clock_jump_admits_second_holder_with_higher_token() {
    let (others, c, server) = (Fleet::start(4), Server::with_clock(), Server::start());
    let servers = [&others[0], &others[1], &c, &others[2], &others[3]];
    let ([one, two], _proxies) = partitioned_clients(&servers, [&[3, 4], &[0, 1]]).await;
    // A renewal would restore the key on C.
    let options = LockOptions::new().without_renewal();
    let first = one.with_options(options).acquire_fenced("r").await.unwrap();
    eventually("C to have granted", LIMIT, || c.exists(&key("r")));
    two.try_acquire_fenced("r").await.expect_err("client 1 holds the key on C");
    let is_free = |server: &&Server| !server.exists(&key("r"));
    eventually("D and E to be free again", LIMIT, || servers[3..].iter().all(is_free));

    c.jump(20_000);
    let second = two.acquire_fenced("r").await.unwrap();
    assert!(!first.remaining().is_zero() && !second.remaining().is_zero(), "two holders");
    assert!(second.token() > first.token());
    let store = Store::connect(&server.url());
    assert!(!store.is_refused("2", second.token()).await);
    assert!(store.is_refused("1", first.token()).await);
}

// 6. Pauses during acquisition.

const ACQUIRER: &str = "QUORUMLOCK_TEST_PAUSED_IN_ACQUIRING";
/// The network delay in each direction.
const ONE_WAY: Duration = Duration::from_millis(700);
/// Longer than the node timeout, which in turn exceeds the round trip.
const TTL: Duration = Duration::from_secs(3);

/// Entry point of the child process that the next test pauses while its grants are in flight.
#[test]
fn paused_acquirer_child_process() {
    let Ok(urls) = env::var(ACQUIRER) else { return };
    let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
    let (store, nodes) = urls.split_first().unwrap();
    let acquire = async {
        let mut conn = Conn::open(store, LIMIT).unwrap();
        let builder = builder().ttl(TTL).node_timeout(Duration::from_millis(2_800));
        let locker = connect(builder, nodes).await;
        say("connected");
        while conn.command(&["EXISTS", GO]).unwrap().into_int() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        match locker.try_acquire("r").await {
            Ok(guard) => say(&format!("holds for {:?}", guard.remaining())),
            Err(error) => say(&format!("refused: {error}")),
        }
        std::future::pending::<()>().await;
    };
    Runtime::new().unwrap().block_on(acquire);
}

/// Starts a child process that acquires over slow links. Returns once every node has granted.
fn acquiring(fleet: &Fleet, server: &Server) -> (Twin, Vec<Proxy>) {
    let proxies: Vec<Proxy> = fleet.iter().map(|node| Proxy::start(node.port())).collect();
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    let urls = format!("{},{}", server.addr(), urls.join(","));
    let twin = Twin::start("manual::kleppmann::paused_acquirer_child_process", (ACQUIRER, &urls));
    twin.says("connected", LIMIT);
    for proxy in &proxies {
        proxy.delay(ONE_WAY);
    }
    server.set_raw(GO, "", None);
    let granted = || fleet.iter().all(|node| node.exists(&key("r")));
    eventually("all nodes to have granted", LIMIT, granted);
    (twin, proxies)
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_that_expire_during_pause_are_rejected() {
    // Control: the acquisition succeeds without the pause.
    let (fleet, server) = (Fleet::start(3), Server::start());
    let (twin, proxies) = acquiring(&fleet, &server);
    twin.says("holds for", LIMIT);
    drop((twin, proxies));

    // On a loaded machine the replies may arrive before the pause, so retry.
    for _ in 0..5 {
        let (fleet, server) = (Fleet::start(3), Server::start());
        let (twin, _proxies) = acquiring(&fleet, &server);
        twin.freeze();
        if !twin.is_silent() {
            continue;
        }
        eventually("the keys to expire", LIMIT, || no_keys(&fleet));
        let two = connect(builder(), &fleet.urls()).await;
        let second = two.acquire("r").await.unwrap();
        twin.thaw();
        let why = twin.says("refused:", LIMIT);
        assert!(why.contains("too few nodes") || why.contains("expired during"), "{why}");
        assert!(!second.is_lost());
        second.release().await.unwrap();
        return;
    }
    panic!("the replies arrived before the pause in every attempt");
}

// 7. Network delays.

#[tokio::test(flavor = "multi_thread")]
async fn fencing_rejects_write_delayed_past_release() {
    let (fleet, server) = (Fleet::start(3), Server::start());
    let network = Proxy::start(server.port());
    let (one, two) =
        (connect(builder(), &fleet.urls()).await, connect(builder(), &fleet.urls()).await);
    let (slow, store) = (Store::connect(&network.url()), Store::connect(&server.url()));
    let mut slow_plain = Conn::open(&network.addr(), LIMIT).unwrap();

    let first = one.acquire_fenced("r").await.unwrap();
    assert!(!first.remaining().is_zero(), "the lock is valid");
    network.hold_requests();
    slow_plain.send(&["SET", "plain", "1"]).unwrap();
    eventually("the plain write to be in flight", LIMIT, || network.held_bytes() > 0);
    let (token, held) = (first.token(), network.held_bytes());
    let late = tokio::spawn(async move { slow.is_refused("1", token).await });
    eventually("the fenced write to be in flight", LIMIT, || network.held_bytes() > held);
    first.release().await.unwrap();

    let second = two.acquire_fenced("r").await.unwrap();
    set_plain(&mut Conn::open(&server.addr(), LIMIT).unwrap(), "2");
    assert!(!store.is_refused("2", second.token()).await);
    second.release().await.unwrap();

    network.pass();
    assert!(late.await.unwrap());
    assert_eq!(slow_plain.receive().unwrap(), Reply::Text("OK".to_owned()));
    assert_overwritten_but_for_the_fence(&server);
}
