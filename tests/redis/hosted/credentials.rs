//! The credentials callback, for rotating passwords and IAM tokens.

use std::{
    future::{pending, ready},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use quorumlock::{Credentials, LockerBuilder, internal::conformance::renewed};
use tokio::time::{Instant, sleep};

use crate::{
    hosted::{
        common::{
            SHORT_TIMEOUT, TTL, assert_locks_work, builder, connect_error, form_cluster,
            kill_connections, lock_and_release, run, set_user, single,
        },
        secrets::{assert_no_password, capture_logs, password, render},
    },
    support::{
        Fleet, Server,
        checks::all_vote,
        eventually,
        provider::Provider,
        timing::{LIMIT, MS},
    },
};

/// Issues the current password of the user `app`, and records the address of each request.
#[derive(Clone, Default)]
struct Vault {
    password: Arc<Mutex<String>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Vault {
    fn rotate(&self, server: &Server, password: &str) {
        set_user(server, "app", password);
        password.clone_into(&mut self.password.lock().unwrap());
    }

    fn attach(&self, builder: LockerBuilder) -> LockerBuilder {
        let vault = self.clone();
        builder.credentials(move |address: String| {
            vault.requests.lock().unwrap().push(address);
            let password = vault.password.lock().unwrap().clone();
            ready(Ok::<_, !>(Credentials::new("app", password)))
        })
    }

    fn requests_for(&self, address: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|request| *request == address).count()
    }
}

fn protected_server() -> Server {
    Server::with_args(&["--requirepass", "admin"])
}

#[tokio::test(flavor = "multi_thread")]
async fn callback_receives_the_address_of_each_node() {
    let fleet = Fleet::with_args(3, &["--requirepass", "admin"]);
    for server in &fleet {
        set_user(server, "app", &server.addr());
    }
    let builder = builder()
        .nodes(fleet.urls())
        .credentials(|address: String| ready(Ok::<_, !>(Credentials::new("app", address))));
    let client = assert_locks_work(builder).await;
    eventually("all nodes to vote", LIMIT, || all_vote(&client));
}

#[tokio::test(flavor = "multi_thread")]
async fn callback_runs_for_every_cluster_connection() {
    let server = Server::with_args(&["--requirepass", "admin", "--cluster-enabled", "yes"]);
    let provider = Provider::start(&server, &[]);
    let port = provider.address().port().to_string();
    run(&server, &["CONFIG", "SET", "cluster-announce-port", &port]);
    form_cluster(&server);
    let address = provider.address().to_string();
    let vault = Vault::default();
    vault.rotate(&server, "first");
    let client =
        assert_locks_work(vault.attach(single(format!("redis-cluster://{address}")))).await;

    vault.rotate(&server, "second");
    kill_connections(&server);
    lock_and_release(&client).await;
    assert!(provider.has_received("CLUSTER"));
    eventually("a callback per connection", LIMIT, || {
        provider.connections() <= vault.requests_for(&address)
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn held_lock_survives_rotation_and_a_reconnect() {
    let server = protected_server();
    let vault = Vault::default();
    vault.rotate(&server, "first");
    let builder = single(server.url()).ttl(LIMIT).max_ttl(LIMIT).renew_every(TTL / 4);
    let client = vault.attach(builder).connect().await.unwrap();
    let guard = client.acquire("a").await.unwrap();

    vault.rotate(&server, "second");
    kill_connections(&server);
    eventually("a new connection", LIMIT, || vault.requests_for(&server.addr()) >= 2);
    renewed(&guard).await;
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_callback_is_retried() {
    let server = protected_server();
    let calls = AtomicUsize::new(0);
    assert_locks_work(single(server.url()).credentials(move |_: String| {
        let fails = calls.fetch_add(1, SeqCst) < 2;
        ready(if fails { Err("vault is sealed") } else { Ok(Credentials::password("admin")) })
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_callback_is_retried() {
    let server = protected_server();
    let hangs: Arc<AtomicUsize> = Arc::default();
    let remaining = Arc::clone(&hangs);
    let builder: LockerBuilder = single(server.url()).credentials(move |_: String| {
        let hangs: bool = remaining.swap(0, SeqCst) > 0;
        async move {
            if hangs {
                pending::<()>().await;
            }
            Ok::<_, !>(Credentials::password("admin"))
        }
    });
    let client = assert_locks_work(builder.connect_timeout(SHORT_TIMEOUT)).await;
    hangs.store(1, SeqCst);
    kill_connections(&server);
    lock_and_release(&client).await;
    assert_eq!(hangs.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_callback_is_named_in_the_error() {
    let server = protected_server();
    let builder = single(server.url())
        .credentials(|_: String| ready(Err::<Credentials, _>("vault is sealed")));
    let error = connect_error(builder).await.to_string();
    assert!(error.contains("credentials") && error.contains("vault is sealed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_callback_is_named_in_the_error() {
    let server = protected_server();
    let builder = single(server.url()).credentials(|_: String| pending::<Result<Credentials, !>>());
    let error = connect_error(builder).await.to_string();
    assert!(error.contains("credentials"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn password_from_the_callback_is_not_printed() {
    capture_logs();
    assert_no_password(&format!("{:?}", Credentials::new("app", password(" ", ","))));
    let server = protected_server();
    let builder = single(server.url())
        .credentials(|_: String| ready(Ok::<_, !>(Credentials::password(password(" ", ",")))));
    let error = connect_error(builder).await;
    assert_no_password(&render(&error));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn user_that_loses_its_permissions_is_replaced() {
    let server = protected_server();
    let user = Arc::new(Mutex::new("first"));
    let logins = Arc::new(AtomicUsize::new(0));
    let (current, counted) = (Arc::clone(&user), Arc::clone(&logins));
    let settings = single(server.url()).ttl(LIMIT).max_ttl(LIMIT).renew_every(MS(200));
    let settings = settings.credentials(move |_| {
        counted.fetch_add(1, SeqCst);
        ready(Ok::<_, !>(Credentials::new(*current.lock().unwrap(), "secret")))
    });
    set_user(&server, "first", "secret");
    let locker = settings.connect().await.unwrap();
    let guard = locker.acquire("held").await.unwrap();

    for (old, new, denial) in [("first", "second", "-@all"), ("second", "third", "resetkeys")] {
        set_user(&server, new, "secret");
        *user.lock().unwrap() = new;
        run(&server, &["ACL", "SETUSER", old, denial]);
        renewed(&guard).await;
        renewed(&guard).await;
        lock_and_release(&locker).await;
    }

    // This connection can still renew, and its successor cannot log in.
    *user.lock().unwrap() = "missing";
    let before = logins.load(SeqCst);
    run(&server, &["ACL", "SETUSER", "third", "-info"]);
    eventually("a new login", LIMIT, || logins.load(SeqCst) > before);
    renewed(&guard).await;
    renewed(&guard).await;
    guard.release().await.unwrap();
    *user.lock().unwrap() = "third";

    // Without a successor, the connection stays open.
    let before = logins.load(SeqCst);
    let started = Instant::now();
    let connections = || server.command(&["CLIENT", "ID"]).into_int();
    run(&server, &["ACL", "SETUSER", "third", "-@all"]);
    let first_id = connections();
    while logins.load(SeqCst) < before + 2 {
        assert!(started.elapsed() < LIMIT);
        locker.try_acquire("denied").await.unwrap_err();
        sleep(MS(5)).await;
    }
    let attempts = u64::try_from(logins.load(SeqCst) - before).unwrap();
    assert!(attempts <= 1 + started.elapsed().as_secs(), "{attempts}");
    assert_eq!(connections(), first_id + 1);
}
