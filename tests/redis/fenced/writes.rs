//! Fenced reads and writes on a real server.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use proptest::{prelude::*, test_runner::TestRunner};
use quorumlock::{
    FenceConnection, FencingToken,
    fenced::{
        StaleToken,
        redis::{Fence, FencedScript, WriteError},
    },
    fred::types::Value,
};

use crate::support::{Proxy, Reply, Server, eventually, timing::LIMIT};

const FENCE: &str = "quorumlock:fence:{a}";

const fn token(number: u64) -> FencingToken {
    FencingToken::new(number)
}

fn client(url: &str) -> FenceConnection {
    FenceConnection::new(url).unwrap().timeout(LIMIT)
}

/// The second server lacks RESP3.
fn both_protocols() -> [Server; 2] {
    [Server::start(), Server::with_args(&["--rename-command", "HELLO", ""])]
}

#[track_caller]
fn assert_stale<T: std::fmt::Debug>(written: Result<T, WriteError>, presented: u64, newest: u64) {
    let error = written.expect_err("a refusal");
    assert!(error.is_stale(), "{error:?}");
    let expected = StaleToken { presented: token(presented), newest: token(newest) };
    assert_matches!(error, WriteError::Stale(stale) if stale == expected);
}

/// Snapshots all keys with `DUMP` to detect any write.
fn everything(server: &Server) -> Vec<(String, Reply, i64)> {
    let dump = |key: String| {
        let (value, ttl) = (server.command(&["DUMP", &key]), server.pttl(&key));
        (key, value, ttl)
    };
    server.keys().into_iter().map(dump).collect()
}

fn hget(server: &Server, key: &str, field: &str) -> Option<String> {
    server.command(&["HGET", key, field]).into_text()
}

#[tokio::test(flavor = "multi_thread")]
async fn fences_of_different_resources_are_independent() {
    let server = Server::start();
    let client = client(&server.url());
    Fence::of("a").set(&client, "a", "x", token(34)).await.unwrap();
    Fence::of("{a}").set(&client, "{a}", "x", token(33)).await.unwrap();
    Fence::at("elsewhere").set(&client, "a", "y", token(1)).await.unwrap();
    assert_eq!(server.get("elsewhere").as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_token_is_not_sent() {
    let server = Server::start();
    let client = client(&server.url());
    for number in [1 << 53, u64::MAX] {
        let error = Fence::of("a").set(&client, "a", "x", token(number)).await.unwrap_err();
        assert_matches!(error, WriteError::TooLarge { presented } if presented == token(number));
    }
    assert_eq!(server.keys(), [""; 0]);
}

/// Returns the error from each kind of call, and asserts that nothing changed.
async fn refused(server: &Server, client: &FenceConnection, fence: &Fence) -> Vec<WriteError> {
    let before = everything(server);
    let script = FencedScript::new("return redis.call('SET', KEYS[1], 'x')");
    let errors = vec![
        fence.set(client, "a", "x", token(34)).await.unwrap_err(),
        fence.hset(client, "{a}:h", "f", "x", token(34)).await.unwrap_err(),
        fence.get(client, "a", token(34)).await.unwrap_err(),
        fence.hget(client, "{a}:h", "f", token(34)).await.unwrap_err(),
        fence.claim(client, token(34)).await.unwrap_err(),
        fence.run(client, &script, &["a"], &[], token(34)).await.unwrap_err(),
    ];
    assert_eq!(everything(server), before, "nothing is written");
    errors
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_fence_rejects_writes() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    let long = "9".repeat(400);
    for bad in ["", "x", "-1", "1.5", "1e3", "0x10", " 1", "1 ", "9007199254740992", "inf", &long] {
        server.set_raw(FENCE, bad, None);
        for error in refused(&server, &client, &fence).await {
            let WriteError::BadFence { key, found } = &error else { panic!("{bad:?}: {error:?}") };
            assert!(key == FENCE && *found == bad[..bad.len().min(40)], "{bad:?}: {error:?}");
        }
    }
    server.del(FENCE);
    for (type_name, add) in [("list", "RPUSH"), ("set", "SADD")] {
        server.command(&[add, FENCE, "1"]).into_int();
        for error in refused(&server, &client, &fence).await {
            assert_matches!(&error, WriteError::BadFence { found, .. } if found == type_name);
        }
        server.del(FENCE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_of_another_type_is_an_error_and_nothing_is_written() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    server.set_raw("{a}:s", "x", None);
    server.command(&["HSET", "{a}:h", "f", "x"]).into_int();
    server.command(&["RPUSH", "{a}:l", "x"]).into_int();
    let before = everything(&server);
    let errors = [
        ("{a}:h", "hash", fence.set(&client, "{a}:h", "y", token(34)).await),
        ("{a}:l", "list", fence.set(&client, "{a}:l", "y", token(34)).await),
        ("{a}:s", "string", fence.hset(&client, "{a}:s", "f", "y", token(34)).await),
        ("{a}:l", "list", fence.hset(&client, "{a}:l", "f", "y", token(34)).await),
        ("{a}:h", "hash", fence.get(&client, "{a}:h", token(34)).await.map(drop)),
        ("{a}:s", "string", fence.hget(&client, "{a}:s", "f", token(34)).await.map(drop)),
    ];
    for (of, type_name, written) in errors {
        let error = written.unwrap_err();
        let WriteError::WrongType { key, found } = &error else { panic!("{error:?}") };
        assert!(key == of && found == type_name, "{error:?}");
    }
    assert_eq!(everything(&server), before, "nothing is written");
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_write_cannot_target_the_fence_key() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    let script = FencedScript::new("return redis.call('DEL', KEYS[2])");
    for written in [
        fence.set(&client, FENCE, "1", token(34)).await,
        fence.hset(&client, FENCE, "f", "1", token(34)).await,
        fence.get(&client, FENCE, token(34)).await.map(drop),
        fence.run(&client, &script, &["a", FENCE], &[], token(34)).await.map(drop),
    ] {
        let error = written.unwrap_err();
        assert_matches!(&error, WriteError::IsFence { key } if key == FENCE);
    }
    assert_eq!(server.keys(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_bytes() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    fence.set(&client, "a", [0, 255, 13, 10], token(1)).await.unwrap();
    assert_eq!(server.command(&["STRLEN", "a"]).into_int(), 4);
    fence.set(&client, "a", "", token(1)).await.unwrap();
    assert_eq!(server.get("a").as_deref(), Some(""));
    fence.hset(&client, "{a}:h", "\r\n", "12", token(1)).await.unwrap();
    assert_eq!(hget(&server, "{a}:h", "\r\n").as_deref(), Some("12"));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_returns_the_stored_bytes() {
    let fence = Fence::of("a");
    for server in both_protocols() {
        let client = client(&server.url());

        assert_eq!(fence.get(&client, "{a}:none", token(1)).await.unwrap(), None);
        for value in [&b""[..], b"12", b"nil", b"QUEUED", &[0, 255, 13, 10]] {
            fence.set(&client, "a", value, token(1)).await.unwrap();
            assert_eq!(fence.get(&client, "a", token(1)).await.unwrap().as_deref(), Some(value));
            fence.hset(&client, "{a}:h", value, value, token(1)).await.unwrap();
            let read = fence.hget(&client, "{a}:h", value, token(1)).await.unwrap();
            assert_eq!(read.as_deref(), Some(value));
        }
        assert_eq!(fence.hget(&client, "{a}:h", "none", token(1)).await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_of_a_missing_value_excludes_earlier_holders() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");

    assert_eq!(fence.get(&client, "a", token(34)).await.unwrap(), None);
    assert_stale(fence.set(&client, "a", "x", token(33)).await, 33, 34);
    assert_eq!(fence.hget(&client, "{a}:h", "f", token(35)).await.unwrap(), None);
    assert_stale(fence.hset(&client, "{a}:h", "f", "x", token(34)).await, 34, 35);

    assert_stale(fence.get(&client, "a", token(34)).await, 34, 35);
    assert_stale(fence.hget(&client, "{a}:h", "f", token(34)).await, 34, 35);
    assert_eq!(server.keys(), [FENCE]);
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_script_keeps_its_keys_arguments_and_result() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    let push = FencedScript::new(
        "local length = redis.call('RPUSH', KEYS[1], ARGV[1], ARGV[2])
         return {length, KEYS[2], #KEYS, #ARGV} -- and no more",
    );
    let pushed = fence.run(&client, &push, &["{a}:l", "{a}:m"], &[b"x", b"y"], token(34)).await;
    let expected = vec![2.into(), "{a}:m".into(), 2.into(), 2.into()];
    assert_eq!(pushed.unwrap(), Value::Array(expected));
    for (lua, returned) in [
        ("", Value::Null),
        ("return false", Value::Null),
        ("return 7", 7.into()),
        ("return 'text'", "text".into()),
        ("return redis.status_reply('FINE')", "FINE".into()),
        ("return {}", Value::Array(vec![])),
    ] {
        let ran = fence.run(&client, &FencedScript::new(lua), &[], &[], token(34)).await;
        assert_eq!(ran.unwrap(), returned, "{lua}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_protocol_of_the_client_makes_no_difference() {
    for server in both_protocols() {
        let client = client(&server.url());
        let fence = Fence::of("a");
        fence.set(&client, "a", "x", token(34)).await.unwrap();
        assert_stale(fence.hset(&client, "{a}:h", "f", "x", token(33)).await, 33, 34);
        let script = FencedScript::new("return {1, false}");
        let ran = fence.run(&client, &script, &[], &[], token(34)).await;
        assert_eq!(ran.unwrap(), Value::Array(vec![1.into(), Value::Null]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_fails_leaves_the_fence_raised() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    let scripts = [
        "redis.call('SET', KEYS[1], 'half')
         error('over')",
        "return redis.error_reply('MINE over')",
        "return redis.call('LPUSH', KEYS[1], 'x')",
    ];
    for (number, lua) in (34..).zip(scripts) {
        let ran = fence.run(&client, &FencedScript::new(lua), &["a"], &[], token(number)).await;
        let error = ran.unwrap_err();
        assert_matches!(error, WriteError::Redis(_), "{lua}: {error:?}");
        assert_stale(fence.set(&client, "a", "late", token(number - 1)).await, number - 1, number);
        assert_eq!(server.get("a").as_deref(), Some("half"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn script_source_works_with_other_clients() {
    let server = Server::start();
    let script = FencedScript::new("return redis.call('INCRBY', KEYS[1], ARGV[1])");
    let eval = |token: &str| {
        server.command(&["EVAL", script.text(), "2", FENCE, "a", token, "5"]).into_array()
    };
    assert_eq!(eval("34"), [Reply::Int(1), Reply::Int(5)]);
    assert_eq!(eval("33"), [Reply::Int(0), Reply::Text("34".to_owned())]);
    for bad in ["", "x", "-1", "9007199254740992"] {
        assert_eq!(eval(bad), [Reply::Int(-3), Reply::Text(bad.to_owned())]);
    }
    assert_eq!(server.get("a").as_deref(), Some("5"));
    let failing = FencedScript::new("return redis.error_reply('MINE over')");
    let reply = server.command(&["EVAL", failing.text(), "1", FENCE, "34"]);
    assert_matches!(&reply, Reply::Error(error) if error.contains("MINE"));
}

// The server computes the digests that EVALSHA is called with.
#[tokio::test(flavor = "multi_thread")]
async fn script_source_is_only_sent_on_a_cache_miss() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    for flushes in 1..3 {
        for _ in 0..3 {
            fence.set(&client, "a", "x", token(1)).await.unwrap();
        }
        assert_eq!(server.calls("eval"), flushes, "each time that the scripts were flushed");
        server.command(&["SCRIPT", "FLUSH"]);
    }
    let script = FencedScript::new("return 1");
    let loaded = server.command(&["SCRIPT", "LOAD", script.text()]).into_text().unwrap();
    assert_eq!(loaded.len(), 40);
    let evals = server.calls("eval");
    fence.run(&client, &script, &[], &[], token(1)).await.unwrap();
    assert_eq!(server.calls("eval"), evals, "it was known by its digest");
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_memory_leaves_value_and_fence_unchanged() {
    let server = Server::start();
    let client = client(&server.url());
    let fence = Fence::of("a");
    fence.set(&client, "a", "x", token(33)).await.unwrap();
    fence.hset(&client, "{a}:h", "f", "x", token(33)).await.unwrap();
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    for error in refused(&server, &client, &fence).await {
        assert_matches!(&error, WriteError::Redis(e) if e.details().contains("OOM"));
    }
}

// Model: a write succeeds unless its token is below an earlier one.
#[test]
fn only_stale_tokens_are_rejected() {
    let server = Server::start();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let client = client(&server.url());
    // Lua prints the one in the middle as 1e+14.
    let around = 99_999_999_999_990..100_000_000_000_010_u64;
    let largest = FencingToken::MAX.get() - 2..=FencingToken::MAX.get();
    let numbers = prop_oneof![3 => 0..30_u64, 2 => around, 1 => largest];
    let steps = prop::collection::vec((numbers, 0..4_usize), 1..40);
    let mut runner = TestRunner::new(ProptestConfig::with_cases(30));
    let script = FencedScript::new("return redis.call('SET', KEYS[1], ARGV[1])");
    let run = runner.run(&steps, |steps| {
        server.command(&["FLUSHALL"]);
        let fence = Fence::of("a");
        let (mut newest, mut value, mut field) = (None::<u64>, None::<String>, None::<String>);
        for (number, how) in steps {
            let (t, text) = (token(number), number.to_string());
            let written = runtime.block_on(async {
                match how {
                    0 => fence.claim(&client, t).await,
                    1 => fence.set(&client, "a", &text, t).await,
                    2 => fence.hset(&client, "{a}:h", "f", &text, t).await,
                    _ => fence.run(&client, &script, &["a"], &[text.as_bytes()], t).await.map(drop),
                }
            });
            match (written, newest.filter(|newest| number < *newest)) {
                (Ok(()), None) => {
                    newest = Some(number);
                    match how {
                        0 => {}
                        2 => field = Some(text),
                        _ => value = Some(text),
                    }
                }
                (Err(WriteError::Stale(stale)), Some(newest)) => {
                    prop_assert_eq!(stale, StaleToken { presented: t, newest: token(newest) });
                }
                (written, refused) => prop_assert!(false, "{number}: {written:?}, {refused:?}"),
            }
            prop_assert_eq!(server.get("a"), value.clone());
            prop_assert_eq!(hget(&server, "{a}:h", "f"), field.clone());
            prop_assert_eq!(server.get(FENCE), newest.map(|newest| newest.to_string()));
            prop_assert_eq!(server.pttl(FENCE), -1, "the key has no expiry");
        }
        Ok(())
    });
    run.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_cluster_a_fence_serves_the_keys_of_its_slot_and_no_others() {
    let server =
        Server::with_args(&["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1"]);
    // Redis 6 lacks `ADDSLOTSRANGE`.
    if !server.is_at_least(7) {
        return;
    }
    server.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let is_up = || {
        let info = server.command(&["CLUSTER", "INFO"]).into_text().unwrap();
        info.contains("cluster_state:ok")
    };
    eventually("the cluster to be up", LIMIT, is_up);
    let client = client(&format!("redis-cluster://{}", server.addr()));
    for (resource, keys) in [("a", ["a", "{a}:h"]), ("x{b}", ["x{b}", "{b}:h"])] {
        let fence = Fence::of(resource);
        fence.set(&client, keys[0], "x", token(1)).await.unwrap();
        fence.hset(&client, keys[1], "f", "x", token(1)).await.unwrap();
        assert!(fence.get(&client, keys[0], token(1)).await.unwrap().is_some());
        assert!(fence.hget(&client, keys[1], "f", token(1)).await.unwrap().is_some());
    }
    let before = everything(&server);
    for (resource, key) in [("a", "b"), ("a}b", "a}b")] {
        let error = Fence::of(resource).set(&client, key, "x", token(1)).await.unwrap_err();
        let WriteError::Redis(error) = error else { panic!("{error:?}") };
        assert!(error.details().starts_with("CROSSSLOT"), "{error:?}");
    }
    assert_eq!(everything(&server), before, "nothing is written");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_reply_is_not_reported_as_a_stale_token() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let fence = Fence::of("a");
    let client = client(&proxy.url()).timeout(Duration::from_secs(1));
    // Opens the connection, and loads the script.
    let started = Instant::now();
    while fence.set(&client, "a", "x", token(33)).await.is_err() {
        assert!(started.elapsed() < LIMIT);
    }

    proxy.drop_replies();
    let error = fence.set(&client, "a", "y", token(34)).await.unwrap_err();
    assert_matches!(error, WriteError::Redis(_));
    eventually("the fence", LIMIT, || server.get(FENCE).as_deref() == Some("34"));
}

#[tokio::test]
async fn reader_excludes_earlier_writers() {
    let server = Server::start();
    let (connection, fence) = (client(&server.url()), Fence::of("a"));
    let locker = quorumlock::Locker::open("memory://").await.unwrap();
    let stopped = locker.acquire_fenced("a").await.unwrap().token();

    let exclude = async |guard: &quorumlock::SharedGuard| {
        anyhow::Ok(fence.exclude_writers(&connection, guard).await?)
    };
    let read = locker.run_shared("a", async |first| {
        locker.run_shared("a", &exclude).await?;
        exclude(first).await
    });
    read.await.unwrap();
    assert!(fence.set(&connection, "a", "late", stopped).await.unwrap_err().is_stale());
}

#[tokio::test]
async fn missing_fence_is_an_error_if_the_server_can_evict_it() {
    let server = Server::with_args(&["--maxmemory-policy", "allkeys-lru"]);
    let (client, fence) = (client(&server.url()), Fence::of("a"));
    fence.set(&client, "a", "without a limit", token(2)).await.unwrap();
    server.ok(&["CONFIG", "SET", "maxmemory", "1gb"]);
    fence.set(&client, "a", "newest", token(3)).await.unwrap();

    server.del(FENCE);
    let before = everything(&server);
    let error = fence.set(&client, "a", "stale", token(1)).await.unwrap_err();
    assert_matches!(error, WriteError::MayBeEvicted { .. });
    assert!(error.to_string().contains("maxmemory-policy allkeys-lru"), "{error}");
    assert_eq!(everything(&server), before);

    server.ok(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    fence.set(&client, "a", "later", token(4)).await.unwrap();
}

#[tokio::test]
async fn evicted_fence_is_an_error_although_the_server_reports_no_limit() {
    let server = Server::with_args(&["--maxmemory-policy", "allkeys-random"]);
    let (client, fence) = (client(&server.url()), Fence::of("a"));
    fence.set(&client, "a", "newest", token(2)).await.unwrap();
    server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually("the eviction", LIMIT, || !server.exists(FENCE));
    server.ok(&["CONFIG", "SET", "maxmemory", "0"]);

    let error = fence.set(&client, "a", "stale", token(1)).await.unwrap_err();
    assert_matches!(error, WriteError::MayBeEvicted { .. });
}
