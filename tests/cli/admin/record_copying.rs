//! The rolling restart procedure, as an operator follows it with `quorumlock status`.

use quorumlock::Locker;
use serde_json::Value;

use crate::{
    LIMIT, run,
    support::{Fleet, eventually, timing::SECOND},
    text, used_fleet,
};

const FILL: &str =
    "for i = 1, tonumber(ARGV[2]) do redis.call('SET', ARGV[1] .. i, 'x', 'EX', 3600) end return 1";

fn job_records(fleet: &Fleet) -> Value {
    let output = run(fleet, &["status", "--json"]);
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["job_records"].take()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn status_shows_when_job_records_are_copied() {
    let fleet = used_fleet(3);
    assert_eq!(job_records(&fleet), "copied");
    let builder =
        || Locker::builder().new_fleet().nodes(fleet.urls()).ttl(2 * SECOND).node_timeout(SECOND);
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(builder().connect().await.unwrap());
    }
    for server in &fleet {
        server.command(&["EVAL", FILL, "0", "quorumlock:done:", "200"]);
        server.command(&["EVAL", FILL, "0", "cache:", "20000"]);
    }
    let running = clients[0].acquire("7").await.unwrap();
    fleet[0].kill();
    assert_eq!(job_records(&fleet), "pending");
    fleet[0].restart();
    let copied = || fleet[0].keys().iter().filter(|key| key.contains(":done:")).count();
    eventually("the idle jobs' records", LIMIT, || copied() == 199);
    assert_eq!(job_records(&fleet), "pending");

    drop(running);
    eventually("the last record", LIMIT, || job_records(&fleet) == "copied");
    assert_eq!(copied(), 200);
    assert!(text(&run(&fleet, &["status"]).stdout).ends_with("job records: copied to all nodes\n"));
    // One scan takes 21 pages.
    assert!(fleet[1].calls("scan") <= 42, "{}", fleet[1].calls("scan"));
}
