//! A full database, a learner, and enabling authentication while clients run.

use std::assert_matches;

use quorumlock::{
    LockerBuilder, NodeState,
    etcd::{
        Etcd,
        etcd_client::{
            AlarmAction, AlarmOptions, AlarmType, CompactionOptions, ConnectOptions,
            MemberAddOptions, PutOptions,
        },
    },
};
use tokio::time::timeout;

use super::*;
use crate::support::eventually;

const QUOTA: i64 = 1 << 20;

fn small_server() -> Etcds {
    Etcds::with_args(1, &["--unsafe-no-fsync", "--quota-backend-bytes", &QUOTA.to_string()])
}

/// Raises the alarm.
async fn fill(client: &Client) {
    while client.kv_client().put("filling", vec![0; 300_000], None).await.is_ok() {}
}

async fn make_room(client: &mut Client) {
    let revision = client.delete("filling", None).await.unwrap().header().unwrap().revision();
    let physical = CompactionOptions::new().with_physical();
    client.compact(revision, Some(physical)).await.unwrap();
    client.defragment().await.unwrap();
    for alarm in client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms() {
        let mut options = AlarmOptions::new();
        options.with_member(alarm.member_id());
        client.alarm(AlarmAction::Deactivate, alarm.alarm(), Some(options)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_database_is_reported_until_the_alarm_is_disarmed() {
    let etcds = small_server();
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    fill(&client).await;
    locker.try_acquire("r").await.unwrap_err();
    eventually("the alarm", LIMIT, || !locker.is_ready());
    let late = connect(&etcds).await;
    let state = late.nodes().remove(0).state;
    assert_matches!(&state, NodeState::Unwritable { why } if why.contains("NOSPACE"), "{state}");
    assert!(late.diagnose().await[0].problems.concat().contains("alarm disarm"));
    make_room(&mut client).await;
    eventually("the recovery", LIMIT, || locker.is_ready() && late.is_ready());
    locker.acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn full_database_still_renews_lists_and_releases_locks() {
    let etcds = small_server();
    let (locker, client) = (connect(&etcds).await, observer(&etcds).await);
    let guards = hold(&locker, 3).await;
    fill(&client).await;
    wait_for_renewal(&guards).await;
    wait_for_renewal(&guards).await;
    assert_eq!(locker.holders().await.unwrap().len(), 3);
    for guard in guards {
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_release_on_a_full_database_ends_the_lease() {
    let etcds = small_server();
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let lease = client.lease_grant(600, None).await.unwrap().id();
    client.put("quorumlock/lock/r/1", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let holder = locker.holder("r").await.unwrap().unwrap();
    fill(&client).await;
    assert_eq!(locker.force_release("r", &holder).await.unwrap().done(), 1);
    assert!(client.leases().await.unwrap().leases().is_empty());
    assert_eq!(locker.force_release("r", &holder).await.unwrap().done(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_work_before_and_after_authentication_is_enabled() {
    let etcds = Etcds::start(1);
    enable_authentication_while_locked(&etcds, ConnectOptions::new(), Locker::builder()).await;
}

#[cfg(feature = "rustls")]
#[tokio::test(flavor = "multi_thread")]
async fn credentials_work_over_tls_before_authentication_is_enabled() {
    use quorumlock::{
        TlsOptions,
        etcd::etcd_client::{self, Certificate},
    };

    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (certificate, files) = (certified.cert.pem(), tempfile::tempdir().unwrap());
    let paths = ["cert.pem", "key.pem"].map(|name| files.path().join(name).display().to_string());
    std::fs::write(&paths[0], &certificate).unwrap();
    std::fs::write(&paths[1], certified.signing_key.serialize_pem()).unwrap();
    let etcds = Etcds::with_tls(&paths);
    let builder = || Locker::builder().tls(TlsOptions::new().ca_pem(&*certificate));
    builder().urls(&url_list(&etcds)).connect_timeout(LIMIT).connect().await.unwrap();
    let tls = etcd_client::TlsOptions::new().ca_certificate(Certificate::from_pem(&certificate));
    enable_authentication_while_locked(&etcds, ConnectOptions::new().with_tls(tls), builder())
        .await;
}

async fn enable_authentication_while_locked(
    etcds: &Etcds,
    options: ConnectOptions,
    builder: LockerBuilder,
) {
    let mut root = Client::connect(etcds.urls(), Some(options.clone())).await.unwrap();
    root.user_add("root", "secret", None).await.unwrap();
    root.user_grant_role("root", "root").await.unwrap();
    let options = options.with_user("root", "secret");
    let by_options = Locker::from(Etcd::connect_with(etcds.urls(), options.clone()).await.unwrap());
    let url = url_list(etcds).replace("://", "://root:secret@");
    let by_url = builder.urls(&url).connect().await.unwrap();
    let mut guard = by_options.acquire("r").await.unwrap();
    let waiter = tokio::spawn(async move { by_url.acquire("r").await.unwrap() });
    wait_for_keys(&mut root, 2).await;

    root.auth_enable().await.unwrap();
    guard.extend(MS(10_000)).await.unwrap();
    guard.release().await.unwrap();
    let mut guard = timeout(LIMIT, waiter).await.unwrap().unwrap();

    Client::connect(etcds.urls(), Some(options)).await.unwrap().auth_disable().await.unwrap();
    guard.extend(MS(10_000)).await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnosis_names_a_learner() {
    let mut etcds = Etcds::start(1);
    let peer = format!("http://127.0.0.1:{}", process::free_port());
    let as_learner = MemberAddOptions::new().with_is_learner();
    observer(&etcds).await.member_add([&*peer], Some(as_learner)).await.unwrap();
    etcds.join(&peer);
    // A learner also refuses the login.
    for scheme in ["etcd://", "etcd://root:secret@"] {
        let url = etcds.urls()[1].replace("http://", scheme);
        let locker = Locker::builder().urls(&url).inspect_only().connect_lazy().unwrap();
        let started = Instant::now();
        loop {
            let problems = locker.diagnose().await.remove(0).problems.concat();
            if problems.contains("member promote") && !problems.contains("credentials") {
                break;
            }
            assert!(started.elapsed() < LIMIT, "{problems}");
            sleep(MS(50)).await;
        }
    }
}
