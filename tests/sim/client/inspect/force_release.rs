//! A forced release wakes the first waiter.

use quorumlock::Locker;
use tokio::time::{sleep, timeout};

use crate::{fixture::new_cluster, support::timing::MS};

#[tokio::test(start_paused = true)]
async fn forced_release_wakes_the_first_waiter_and_keeps_the_queue() {
    for (nodes, policy) in [(1, "noeviction"), (3, "noeviction"), (1, "volatile-lru")] {
        let cluster = new_cluster(nodes);
        cluster.set_eviction_policy(0, policy);
        let builder = || Locker::builder().new_fleet().sim(&cluster);
        let holder = builder().connect().await.unwrap();
        let operator = builder().inspect_only().connect().await.unwrap();
        let _guard = holder.acquire("r").await.unwrap();
        let mut waiters = Vec::new();
        for _ in 0..2 {
            let locker = builder().connect().await.unwrap();
            waiters.push(tokio::spawn(async move { locker.acquire("r").await.unwrap() }));
            sleep(MS(50)).await;
        }
        let found = operator.holder("r").await.unwrap().unwrap();
        let queues = || {
            cluster
                .keys(0)
                .into_iter()
                .filter(|(key, _)| key.ends_with(":r") && !key.contains(":lock:"))
                .map(|(key, entries)| {
                    (cluster.now() + MS(cluster.pttl(0, &key).cast_unsigned()), entries)
                })
                .collect::<Vec<_>>()
        };
        let before = queues();
        assert_eq!(operator.force_release("r", &found).await.unwrap().done(), nodes);
        assert_eq!((before.len(), queues()), (1, before));
        for waiter in waiters {
            let guard = timeout(MS(100), waiter).await.expect(policy).unwrap();
            guard.release().await.unwrap();
        }
    }
}
