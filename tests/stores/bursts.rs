//! Bursts of calls on a store of limited capacity, in virtual time.

use crate::{
    limited::{Limited, Shape},
    support::{
        bursts::Burst,
        timing::{MS, SECS},
    },
};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_burst_delays_a_renewal() {
    for burst in Burst::matrix(500) {
        let shape = Shape { writers: 1, batch: 1, commit: MS(10), declared: 4 };
        let (store, locker) = Limited::connect(shape).await;
        let report = Box::pin(burst.run(&locker, &store.client().await)).await;

        assert!(report.least_validity > SECS(3), "{burst:?}: {:?}", report.least_validity);
        assert_eq!(report.unexplained_error(), None, "{burst:?}");
    }
}
