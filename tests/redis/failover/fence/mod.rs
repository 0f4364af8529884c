//! A `FenceConnection` under faults.

mod workload;
mod one_address;
mod cluster;
mod sentinel;

use quorumlock::{
    FenceConnection,
    fenced::redis::{Fence, FencedScript},
};

use self::workload::{TOKEN, Workload};
use crate::support::{
    Proxy, Server,
    deployment::{Deployment, wait_for},
    futures::eventually_async,
    timing::LIMIT,
};

/// Stops the master with `fail`, and leaves it stopped.
async fn lose_master(deployment: impl Deployment, fail: fn(&Server)) {
    let workload = Workload::start(&deployment.url());
    let old = deployment.agreed_master();
    let others = deployment.servers().iter().enumerate().filter(|(index, _)| *index != old);

    fail(&deployment.servers()[old]);
    workload.wait_for_error();
    workload.finish(others.map(|(_, server)| server)).await;
}

async fn fail_over_by_hand(deployment: impl Deployment) {
    let workload = Workload::start(&deployment.url());
    let old = deployment.agreed_master();

    deployment.switch_by_hand();
    wait_for("a new master", || deployment.master().is_some_and(|master| master != old));
    workload.finish(deployment.servers()).await;
}

/// Closes the connection to `server` after a script on `key` has run, but before its reply arrives.
async fn lose_reply(redis: &FenceConnection, server: &Server, proxy: &Proxy, key: &str) {
    let script = FencedScript::new("return redis.call('INCR', KEYS[1])");
    let increment = async || Fence::of(key).run(redis, &script, &[key], &[], TOKEN).await;
    assert_eq!(increment().await.unwrap().as_u64(), Some(1));

    proxy.drop_replies();
    let disconnect = async {
        eventually_async("the write", LIMIT, || server.get(key).as_deref() == Some("2")).await;
        proxy.cut_and_pass();
    };
    let (interrupted, ()) = tokio::join!(increment(), disconnect);
    interrupted.unwrap_err();

    assert_eq!(increment().await.unwrap().as_u64(), Some(3));
}

/// Returns the message of a write that must fail.
async fn write_error(redis: &FenceConnection, key: &str) -> String {
    format!("{:?}", Fence::of(key).set(redis, key, "failed", TOKEN).await.unwrap_err())
}
