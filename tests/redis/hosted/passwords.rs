//! Every encoded password authenticates, and no part of a password is printed.

use proptest::{prelude::*, test_runner::TestRunner};
use quorumlock::{ConnectError, internal::RedisNode};
use tokio::runtime::Runtime;

use crate::{
    hosted::{
        common::{assert_locks_work, connect_error, form_cluster, set_user, single},
        secrets::{assert_no_password, capture_logs, encode, password, render},
    },
    support::{Conn, Server, timing::LIMIT},
};

/// Characters with a meaning in URLs, RESP or inline commands, and arbitrary Unicode.
const SEPARATOR: &str = r#"([ "',\\\t\x00]|[@:/?#&=]|[%+;\[\]]|\r\n|%41|://|\PC){0,3}"#;
/// Redis rejects whitespace and NUL in user names.
const USER: &str = r#"u["',\\@:/?#&=%+é鍵]{0,4}"#;

fn passwords() -> impl Strategy<Value = String> {
    [SEPARATOR; 4]
        .prop_map(|[start, first, second, end]| [start, password(&first, &second), end].concat())
}

fn check<S: Strategy>(cases: u32, strategy: &S, property: impl AsyncFn(S::Value)) {
    capture_logs();
    let runtime = Runtime::new().unwrap();
    let config = ProptestConfig {
        cases,
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    };
    TestRunner::new(config)
        .run(strategy, |value| {
            runtime.block_on(property(value));
            Ok(())
        })
        .unwrap();
}

async fn assert_authenticates(url: String) {
    let builder = single(url);
    assert_no_password(&format!("{builder:?}"));
    let client = assert_locks_work(builder).await;
    assert_no_password(&format!("{client:?} {:?}", client.nodes()));
    client.shutdown().await;
}

/// Only parses the URL: a malformed one could name any host.
fn assert_parsing_prints_no_password(url: &str) {
    assert_no_password(&format!("{:?}", single(url)));
    assert_no_password(&match RedisNode::from_url(url, LIMIT) {
        Ok(node) => format!("{node:?}"),
        Err(error) => render(&error),
    });
}

#[test]
#[ignore = "slow"]
fn any_encoded_user_and_password_authenticate() {
    let server = Server::with_args(&["--requirepass", "admin"]);
    let address = server.addr();
    check(24, &(USER, passwords()), async |(user, password): (String, String)| {
        set_user(&server, &user, &password);
        let (user, password) = (encode(&user), encode(&password));
        assert_authenticates(format!("redis://{user}:{password}@{address}")).await;
        assert_authenticates(format!("redis://{address}?username={user}&password={password}"))
            .await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn passphrase_authenticates_the_default_user() {
    let server = Server::with_args(&["--requirepass", "correct horse battery"]);
    assert_authenticates(format!("redis://:correct%20horse%20battery@{}", server.addr())).await;
    assert_authenticates(format!("{}?password=correct%20horse%20battery", server.url())).await;
}

#[test]
#[ignore = "slow"]
fn any_encoded_password_authenticates_to_a_cluster() {
    let server = Server::with_args(&["--requirepass", "admin", "--cluster-enabled", "yes"]);
    form_cluster(&server);
    check(12, &passwords(), async |password: String| {
        set_user(&server, "app", &password);
        assert_authenticates(format!(
            "redis-cluster://app:{}@{}",
            encode(&password),
            server.addr()
        ))
        .await;
    });
}

#[test]
fn any_encoded_sentinel_password_authenticates() {
    let master = Server::start();
    let sentinel = Server::sentinel(&format!(
        "requirepass admin\nsentinel monitor m 127.0.0.1 {} 1\n",
        master.port()
    ));
    let base = format!("redis-sentinel://{}?sentinelServiceName=m", sentinel.addr());
    check(12, &passwords(), async |password: String| {
        let mut admin = Conn::open(&sentinel.addr(), LIMIT).unwrap();
        admin.command(&["AUTH", "admin"]).unwrap();
        let reply = admin.command(&["ACL", "SETUSER", "default", &format!(">{password}")]).unwrap();
        assert_eq!(reply.into_text().as_deref(), Some("OK"));
        assert_authenticates(format!("{base}&sentinelPassword={}", encode(&password))).await;
    });
}

#[test]
fn wrong_password_is_not_printed() {
    let server = Server::with_args(&["--requirepass", "admin"]);
    let address = server.addr();
    // The cases run concurrently, because each may last until the connect timeout.
    check(1, &prop::collection::vec(passwords(), 12), async |passwords: Vec<String>| {
        let mut urls = Vec::new();
        for secret in passwords.iter().map(|password| encode(password)) {
            urls.extend([
                format!("redis://app:{secret}@{address}"),
                format!("redis://{address}?password={secret}"),
                format!("redis-cluster://:{secret}@{address}"),
                format!(
                    "redis-sentinel://{address}?sentinelServiceName=m&sentinelPassword={secret}"
                ),
            ]);
        }
        for error in futures::future::join_all(urls.iter().map(single).map(connect_error)).await {
            assert!(!matches!(error, ConnectError::Config(_)), "{error:?}");
            assert_no_password(&render(&error));
        }
    });
}

#[test]
fn unencoded_password_is_not_printed() {
    check(512, &passwords(), async |password: String| {
        for template in [
            "redis://:SECRET@127.0.0.1",
            "redis://app:SECRET@127.0.0.1:99999",
            "redis://app:SECRET@127.0.0.1/database",
            "redis://app:SECRET@",
            "app:SECRET@127.0.0.1",
            "http://app:SECRET@127.0.0.1",
            "redis://127.0.0.1?password=SECRET",
            "redis://127.0.0.1?pass=SECRET",
            "redis://?password=SECRET",
            "redis-cluster://app:SECRET@127.0.0.1",
            "redis-sentinel://127.0.0.1?sentinelPassword=SECRET",
            "redis+unix:///redis.sock?password=SECRET",
        ] {
            assert_parsing_prints_no_password(&template.replace("SECRET", &password));
        }
    });
}

#[test]
fn password_in_a_url_without_a_host_is_not_printed() {
    check(256, &passwords(), async |password: String| {
        // Text after an `@` is indistinguishable from a host name.
        let password = password.replace('@', "%40");
        for prefix in ["redis://:", "redis://app:", "redis://app:12", "app:"] {
            let url = format!("{prefix}{password}");
            // Text after `app://` is also indistinguishable from a host name.
            if !url.starts_with("app://") {
                assert_parsing_prints_no_password(&url);
            }
        }
    });
}

#[test]
fn numeric_password_is_not_printed_as_a_port() {
    for url in [
        "redis://:4821",
        "redis://app:48219375",
        "redis://app:4821@",
        "redis://app:4821/9375@127.0.0.1",
    ] {
        let error = RedisNode::from_url(url, LIMIT).unwrap_err();
        let output = render(&error);
        assert!(!output.contains("4821") && !output.contains("9375"), "{output}");
    }
}
