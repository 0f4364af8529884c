//! Providers that evict keys without reporting their policy.

use futures::future::try_join_all;
use quorumlock::{Locker, Once, RunError};

use crate::{
    hosted::common::{run, single},
    support::{
        Server,
        checks::key,
        client, eventually,
        provider::{Provider, Quirk},
        quarantine::connect_despite_quarantine,
        timing::{HOUR, LIMIT},
    },
};

const NO_POLICY: Quirk = Quirk::MissingInfoField("maxmemory_policy");

fn cache() -> Server {
    Server::with_args(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"])
}

#[tokio::test(flavor = "multi_thread")]
async fn first_eviction_under_an_unknown_policy_frees_no_lock() {
    let server = cache();
    let provider = Provider::start(&server, &[NO_POLICY]);
    let settings = || {
        let builder = Locker::builder().urls(&provider.url()).node_timeout(LIMIT / 10);
        builder.new_fleet().ttl(2 * LIMIT).max_ttl(2 * LIMIT).without_renewal()
    };
    let holder = settings().connect().await.unwrap();
    let rival = settings().connect().await.unwrap();
    let guard = holder.acquire("x").await.unwrap();
    run(&server, &["CONFIG", "SET", "maxmemory", "1"]);
    eventually("the eviction", LIMIT, || !server.exists(&key("x")));
    run(&server, &["CONFIG", "SET", "maxmemory", "100mb"]);
    assert!(rival.try_acquire("x").await.unwrap_err().is_contended());
    guard.release().await.unwrap();

    run(&server, &["ACL", "SETUSER", "default", "-hset"]);
    let restricted = connect_despite_quarantine(settings()).await;
    let problems = restricted.diagnose().await.remove(0).problems.concat();
    assert!(problems.contains("may evict locks"), "{problems}");
}

#[tokio::test(flavor = "multi_thread")]
async fn first_client_that_mirrors_keeps_the_tickets() {
    let no_run_id = Quirk::ConstantInfoField("run_id", "0");
    for quirks in [&[][..], &[no_run_id]] {
        let server = cache();
        let connect = async |provider: &Provider| {
            let builder = single(provider.url());
            let builder = if quirks.is_empty() { builder } else { builder.serverless() };
            builder.connect().await.unwrap()
        };
        // Version 0.1.3 treats an unknown policy as this client treats a server without a limit.
        let unlimited = Quirk::ConstantInfoField("maxmemory", "0");
        let before = Provider::start(&server, &[quirks, &[NO_POLICY, unlimited]].concat());
        let old = connect(&before).await;
        let ticket = old.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
        old.shutdown().await;
        assert!(!server.exists("quorumlock:mirror"));

        let after = Provider::start(&server, &[quirks, &[NO_POLICY]].concat());
        connect(&after).await.resume(&ticket).await.unwrap().release().await.unwrap();
        assert!(server.exists("quorumlock:mirror"));
    }
}

#[tokio::test]
async fn burst_of_jobs_mirrors_their_older_records() {
    let server = Server::start();
    let count_runs = async || {
        let locker = client::builder().urls(&server.url()).connect().await.unwrap();
        let job =
            async |n| locker.once(&format!("job-{n}"), HOUR, async |_| Ok::<_, RunError>(())).await;
        let results = try_join_all((0..100).map(job)).await.unwrap();
        locker.shutdown().await;
        results.iter().filter(|result| **result != Once::AlreadyRan).count()
    };
    assert_eq!(count_runs().await, 100);

    run(&server, &["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    run(&server, &["CONFIG", "SET", "maxmemory", "100mb"]);
    assert_eq!(count_runs().await, 0);

    // As an eviction would.
    for n in 0..100 {
        assert_eq!(server.command(&["DEL", &format!("quorumlock:done:job-{n}")]).into_int(), 1);
    }
    assert_eq!(count_runs().await, 0);
}
