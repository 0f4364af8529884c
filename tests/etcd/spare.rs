//! The warning of a cluster that has lost its spare.

use super::*;
use crate::support::{futures::eventually_async, logs::Logs};

#[tokio::test]
#[ignore = "slow"]
async fn idle_client_warns_of_a_dead_member() {
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    let etcds = Etcds::start(3);
    let _locker = connect(&etcds).await;

    etcds.kill(2);
    let expected = format!(":{} has not voted", etcds.port(2));
    let has_warned = || logs.messages().iter().any(|message| message.contains(&expected));
    eventually_async("the warning", Duration::from_mins(1) + LIMIT, has_warned).await;
}
