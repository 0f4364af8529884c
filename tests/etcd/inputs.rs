//! Input validation.

use std::assert_matches;

use quorumlock::{AcquireError, OnceError, OptionsError};

use super::*;

#[test]
fn locks_end_with_the_runtime_in_which_they_were_connected() {
    let etcds = Etcds::start(1);
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let locker = runtime().block_on(open(etcds.urls())).unwrap();
    let error = runtime().block_on(locker.acquire("r")).unwrap_err();
    assert_eq!(error, AcquireError::RuntimeEnded);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_options_send_no_request() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    etcds.freeze(0);
    let long = "x".repeat(1_025);
    for name in ["", &long] {
        assert_matches!(locker.acquire(name).await, Err(AcquireError::Options(_)));
    }
    for ttl in [MS(0), MS(1), MS(60_001)] {
        let error =
            locker.with_options(LockOptions::new().ttl(ttl)).acquire("r").await.unwrap_err();
        assert_matches!(error, AcquireError::Options(_), "{error}");
    }
    let per = locker.once_per("r", MS(4_999), async |_| Ok::<_, ()>(())).await;
    let Err(OnceError::Acquire(AcquireError::Options(error))) = per else { panic!("{per:?}") };
    assert_matches!(error, OptionsError::TooShort { .. }, "{error}");
    assert!(locker.once("r", MS(0), async |_| Ok::<_, ()>(())).await.is_err());
}
