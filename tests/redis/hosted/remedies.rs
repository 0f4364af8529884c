//! The first error of a connection names what has failed, and the whole remedy.

use quorumlock::{FenceConnection, FencingToken, Locker, fenced::redis::Fence};
use tokio::{io::AsyncWriteExt, net::TcpListener};

use crate::support::{
    Proxy, Server,
    acl::set_user,
    deployment::{Cluster, Deployment},
    futures::eventually_async,
    mock_sentinel::MockSentinels,
    process::free_port,
    timing::{LIMIT, SECOND},
};

async fn connect_error(url: &str) -> String {
    Locker::builder().urls(url).connect().await.unwrap_err().to_string()
}

/// Runs the `ACL SETUSER` command of `message` for the user `app`.
fn follow_advice(server: &Server, message: &str) {
    let (_, rest) = message.split_once("`ACL SETUSER YOUR_USER ").expect(message);
    let (rules, _) = rest.split_once('`').unwrap();
    assert!(rest.contains("if the user already has ~* or &*"), "{rest}");

    let users = format!("{:?}", server.command(&["ACL", "LIST"]));
    let user = users.split("user ").find(|user| user.starts_with("app ")).unwrap();
    let is_needed = |rule: &&str| !user.contains(&format!(" {}* ", &rule[..1]));
    set_user(server, "app", &rules.split(' ').filter(is_needed).collect::<Vec<_>>());
}

async fn assert_permissions_suffice(url: &str) {
    let locker = Locker::builder().urls(url).new_fleet().connect().await.unwrap();
    drop(locker.acquire_fenced("r").await.unwrap());
    assert_eq!(locker.diagnose().await[0].missing_permissions, [""; 0]);
    locker.shutdown().await;
}

#[tokio::test]
async fn first_denial_leads_to_all_permissions() {
    for (rules, database) in [
        ("~app:* +@read +@write", 0),
        ("~app:* +@read +@write", 1),
        ("~* +@read +@write +@connection +info", 0),
        ("~app:* +@all", 0),
    ] {
        let server = Server::start();
        if !server.is_at_least(7) {
            return;
        }
        set_user(&server, "app", &format!("on >pw {rules}").split(' ').collect::<Vec<_>>());
        let url = format!("redis://app:pw@{}/{database}", server.addr());

        let observer = Locker::builder().urls(&url).inspect_only().connect_lazy().unwrap();
        let problems = observer.diagnose().await[0].problems.concat();
        assert!(problems.contains("+evalsha"), "{problems}");
        follow_advice(&server, &connect_error(&url).await);
        assert_permissions_suffice(&url).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn first_denial_on_a_cluster_leads_to_all_permissions() {
    let cluster = Cluster::form(vec![Cluster::node(&[])], 1);
    let server = &cluster.servers()[0];
    set_user(server, "app", &["on", ">pw", "~app:*", "+@read", "+@write"]);
    let url = cluster.url_of(0).replace("://", "://app:pw@");
    follow_advice(server, &connect_error(&url).await);
    assert_permissions_suffice(&url).await;
}

#[tokio::test]
async fn renamed_command_is_not_blamed_on_the_acl() {
    for command in ["EVAL", "EVALSHA", "INCR"] {
        let server = Server::with_args(&["--rename-command", command, "other"]);
        if !server.is_at_least(7) {
            return;
        }
        let error = connect_error(&server.url()).await;
        assert!(error.contains("renamed") && !error.contains("ACL"), "{error}");
    }
}

#[tokio::test]
async fn missing_server_names_the_settings_that_wait() {
    let builder = Locker::builder().urls(&format!("redis://127.0.0.1:{}", free_port()));
    let error = builder.connect_timeout(SECOND).connect().await.unwrap_err().to_string();
    assert!(error.contains("connect_timeout") && error.contains("connect_lazy"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn unreachable_announced_address_is_named() {
    let server = Server::start();
    let silent = Proxy::start(server.port());
    silent.hold();
    for port in [free_port(), silent.port()] {
        let sentinels = MockSentinels::start(port);
        let announced = format!("announced address 127.0.0.1:{port}");

        let locker = Locker::builder().urls(&sentinels.url()).connect_lazy().unwrap();
        let state = || locker.nodes()[0].state.to_string();
        eventually_async("the cause", LIMIT, || state().contains(&announced)).await;
        assert_eq!(locker.diagnose().await[0].master, Some(format!("127.0.0.1:{port}")));

        let redis = FenceConnection::new(&sentinels.url()).unwrap();
        let error = Fence::of("a").claim(&redis, FencingToken::new(1)).await.unwrap_err();
        assert!(format!("{error:?}").contains(&announced), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn unreachable_master_of_a_cluster_is_not_blamed_on_the_seed() {
    let cluster = Cluster::manual(2);
    let port = free_port().to_string();
    let [master, seed, _] = cluster.servers() else { panic!("three nodes") };
    master.ok(&[
        "CONFIG",
        "SET",
        "cluster-announce-bus-port",
        &(master.port() + 10_000).to_string(),
    ]);
    master.ok(&["CONFIG", "SET", "cluster-announce-port", &port]);
    let nodes = || format!("{:?}", seed.command(&["CLUSTER", "NODES"]));
    eventually_async("the announcement", LIMIT, || nodes().contains(&format!(":{port}@"))).await;

    let observer =
        Locker::builder().urls(&cluster.url_of(1)).inspect_only().connect_lazy().unwrap();
    let problems = observer.diagnose().await[0].problems.concat();
    assert!(problems.contains(&format!("announced address 127.0.0.1:{port}")), "{problems}");
    assert!(problems.starts_with("its master cannot be reached"), "{problems}");
}

#[tokio::test]
async fn advised_rule_matches_a_prefix_with_glob_characters() {
    let server = Server::start();
    if !server.is_at_least(7) {
        return;
    }
    set_user(&server, "app", &["on", ">pw", "~other:*", "+@all"]);
    let url = format!("redis://app:pw@{}", server.addr());
    let connect = || Locker::builder().urls(&url).key_prefix("app[1]:").new_fleet().connect();

    follow_advice(&server, &connect().await.unwrap_err().to_string());
    connect().await.unwrap().acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn whitespace_around_a_password_is_named() {
    let server = Server::with_args(&["--requirepass", "hunter2"]);
    for (password, is_named) in [("hunter2%20", true), ("hunter2%0A%20", true), ("hunter3", false)]
    {
        let error = connect_error(&format!("redis://:{password}@{}", server.addr())).await;
        assert_eq!(error.contains("whitespace"), is_named, "{error}");
        assert_eq!(error.contains("give a user name"), !is_named, "{error}");
        assert!(!error.contains("hunter"), "{error}");
    }
}

#[tokio::test]
async fn protected_mode_gets_its_remedy_instead_of_a_longer_wait() {
    // A real server accepts every client on loopback.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut sockets = Vec::new();
        while let Ok((mut socket, _)) = listener.accept().await {
            socket.write_all(b"-DENIED Redis is running in protected mode because\r\n").await.ok();
            sockets.push(socket);
        }
    });

    let error = connect_error(&url).await;
    assert!(error.contains("requirepass") && !error.contains("start later"), "{error}");
    let error = connect_error(&format!("redis://127.0.0.1:{}", free_port())).await;
    assert!(error.contains("start later"), "{error}");
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn option_for_another_backend_names_the_remedy() {
    let error = Locker::builder().urls("etcd://127.0.0.1:1").allow_eviction().connect_lazy();
    assert!(error.unwrap_err().to_string().ends_with("; remove that option"));
}

#[tokio::test]
async fn scheme_of_another_deployment_names_the_remedy() {
    let server = Server::start();
    for (scheme, query, remedy) in [
        ("redis-cluster", "", "remove -cluster"),
        ("redis-sentinel", "?sentinelServiceName=m", "the sentinels' port"),
    ] {
        let error = connect_error(&(server.url().replacen("redis", scheme, 1) + query)).await;
        assert!(error.contains(remedy) && !error.contains("start later"), "{error}");
    }
}
