//! Holds a lock for five seconds. Start it twice to see the second process wait.
//!
//! Run `cargo run --example zookeeper_lock -- 127.0.0.1:2181`. For digest authentication, also set
//! `ZOOKEEPER_USER` and `ZOOKEEPER_PASSWORD`.
use std::{env, error::Error, time::Duration};

use quorumlock::Locker;
use quorumlock_zookeeper::ZooKeeperStore;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = env::args().nth(1).ok_or("usage: zookeeper_lock HOST:PORT[,...][/CHROOT]")?;
    let mut store = ZooKeeperStore::new(address);
    if let (Ok(user), Ok(password)) = (env::var("ZOOKEEPER_USER"), env::var("ZOOKEEPER_PASSWORD")) {
        store = store.digest(&user, &password);
    }
    let locker =
        Locker::builder().store(store).wait_timeout(Duration::from_mins(1)).connect().await?;

    println!("acquiring the lock");
    let guard = locker.acquire_fenced("nightly-report").await?;
    println!("acquired it with the fencing token {0} (zxid {0:#x})", guard.token().get());
    tokio::time::sleep(Duration::from_secs(5)).await;
    guard.release().await?;
    println!("released it");

    locker.shutdown().await;
    Ok(())
}
