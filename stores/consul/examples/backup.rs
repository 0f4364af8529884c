//! Runs a backup under the same lock as `consul lock service/backup <command>`.
//!
//! Start `consul agent -dev`, and then `cargo run --example backup` in two terminals. The example
//! reads `CONSUL_HTTP_ADDR`, which must be a URL, and `CONSUL_HTTP_TOKEN`.

use std::{env, error::Error, time::Duration};

use quorumlock::Locker;
use quorumlock_consul::ConsulStore;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = env::var("CONSUL_HTTP_ADDR").unwrap_or("http://127.0.0.1:8500".to_owned());
    let mut store = ConsulStore::builder(address).share_lock("backup", "service/backup");
    if let Ok(token) = env::var("CONSUL_HTTP_TOKEN") {
        store = store.token(token);
    }
    let builder = Locker::builder().store(store.build()?).wait_timeout(Duration::from_mins(1));
    let locker = builder.connect().await?;

    let guard = locker.acquire_fenced("backup").await?;
    println!("backing up with fencing token {}", guard.token());
    guard.run(tokio::time::sleep(Duration::from_secs(5))).await?;
    guard.release().await?;
    locker.shutdown().await;
    Ok(())
}
