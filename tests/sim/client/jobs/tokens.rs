//! The fencing tokens of jobs.

use std::assert_matches;

use quorumlock::{LockGuard, Once};
use tokio::time::sleep;

use crate::{
    fixture::{backends, connect, new_cluster, report_token},
    support::timing::{HOUR, SECOND},
};

#[tokio::test(start_paused = true)]
async fn jobs_have_a_fencing_token() {
    for locker in backends().await {
        assert_eq!(locker.acquire("plain").await.unwrap().fencing_token(), None);
        for is_periodic in [false, true] {
            let name = format!("job {is_periodic}");
            let guard = locker.acquire_fenced(&name).await.unwrap();
            let (before, guard) = (guard.token(), LockGuard::from(guard));
            assert_eq!(guard.fencing_token(), Some(before));
            guard.release().await.unwrap();
            let result = if is_periodic {
                locker.once_per(&name, HOUR, report_token).await
            } else {
                locker.once(&name, HOUR, report_token).await
            };
            let Ok(Once::Ran(Some(token))) = result else { panic!("{result:?}") };
            let after = locker.acquire_fenced(&name).await.unwrap().token();
            assert!(before < token && token < after);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_without_a_token_if_the_counter_is_invalid() {
    for (nodes, value) in [(1, "text"), (3, "9007199254740991")] {
        let cluster = new_cluster(nodes);
        let locker = connect(&cluster).await;
        (0..nodes)
            .for_each(|node| cluster.set_key(node, "quorumlock:fence:job", Some(value), None));
        assert_eq!(locker.once("job", HOUR, report_token).await, Ok(Once::Ran(None)));
        assert_eq!(locker.once("job", HOUR, report_token).await, Ok(Once::AlreadyRan));
    }
}

#[tokio::test(start_paused = true)]
async fn job_keeps_its_token_through_an_outage() {
    for seconds in 2..8 {
        let cluster = new_cluster(1);
        let locker = connect(&cluster).await;
        cluster.freeze(0);
        let (result, ()) = tokio::join!(locker.once("job", HOUR, report_token), async {
            sleep(seconds * SECOND).await;
            cluster.thaw(0);
        });
        assert_matches!(result, Ok(Once::Ran(Some(_))));
    }
}
