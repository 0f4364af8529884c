//! Error messages name the lock and group nodes with the same outcome.

use quorumlock::{Locker, sim::SimCluster};

#[tokio::test(start_paused = true)]
async fn errors_name_the_lock_and_group_nodes() {
    let cluster = SimCluster::new(3);
    let locker = Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap();
    let guard = locker.acquire("a\n").await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));
    let (acquire, release) = tokio::join!(locker.try_acquire("b"), guard.release());
    let (acquire, release) = (acquire.unwrap_err().to_string(), release.unwrap_err().to_string());
    assert!(
        acquire.starts_with(r#"cannot acquire "b": too few nodes are available [n0, n1"#),
        "{acquire}"
    );
    assert!(release.starts_with(r#"cannot confirm the release of "a\n": "#), "{release}");
}

#[tokio::test(start_paused = true)]
async fn only_a_quarantine_comes_with_advice_to_wait() {
    let cluster = SimCluster::new(1);
    let locker = Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap();
    cluster.set_error(0, Some("NOPERM this user has no permissions to run this command"));
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("NOPERM") && !error.contains("quarantine ends"), "{error}");
}
