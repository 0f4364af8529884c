//! Batches of reads on a real server.

use quorumlock::Locker;
use tokio::{runtime::Handle, task::JoinSet};

use crate::support::{Server, timing::LIMIT};

/// On a distant server, the two round trips after a `NOSCRIPT` would time out the whole burst.
#[tokio::test]
async fn first_batch_of_reads_loads_its_script_in_advance() {
    let server = Server::start();
    // On this runtime, the driver runs only after the calls have started, so it batches them.
    let builder = Locker::builder().new_fleet().node_timeout(LIMIT).runtime(Handle::current());
    let locker =
        builder.ttl(3 * LIMIT).max_ttl(3 * LIMIT).urls(&server.url()).connect().await.unwrap();
    server.ok(&["CONFIG", "RESETSTAT"]);

    let mut reads = JoinSet::new();
    for _ in 0..300 {
        let locker = locker.clone();
        reads.spawn(async move { locker.holder("r").await });
    }
    for holder in reads.join_all().await {
        assert_eq!(holder, Ok(None));
    }
    let commands = server.info("commandstats");
    assert!(commands.keys().any(|name| name.starts_with("cmdstat_script")), "{commands:?}");
    assert_eq!(server.info("errorstats").get("errorstat_NOSCRIPT"), None);
}
