//! Replicas that share partitions.

use std::cell::RefCell;

use crate::{
    Locker, PartitionGuard,
    conformance::{
        context::{Context, eventually},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![partitions_follow_a_replica_that_joins_and_leaves];

async fn partitions_follow_a_replica_that_joins_and_leaves(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let leaders = RefCell::new([None; 5]);
    let replica = async |locker: &Locker, id: char| {
        let work = async |term: &PartitionGuard, partition: usize| {
            assert_eq!(leaders.borrow_mut()[partition].replace(id), None, "two leaders");
            term.stop_requested().await;
            leaders.borrow_mut()[partition] = None;
        };
        locker.lead_partitions("orders", 5, work).await
    };
    let share = |id| leaders.borrow().iter().filter(|leader| **leader == Some(id)).count();

    let steps = async {
        eventually("one leader", async || share('a') == 5).await;
        tokio::select! {
            result = replica(&b, 'b') => panic!("{result:?}"),
            () = eventually("even shares", async || (share('a'), share('b')) == (3, 2)) => {}
        }
        leaders.replace_with(|leaders| leaders.map(|leader| leader.filter(|id| *id == 'a')));
        eventually("the takeover", async || share('a') == 5).await;
    };
    tokio::select! {
        result = replica(&a, 'a') => panic!("{result:?}"),
        () = steps => {}
    }
}
