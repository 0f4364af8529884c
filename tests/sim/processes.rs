//! The simulated client processes themselves.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Wake, Waker},
};

use crate::fixture::new_cluster;

#[tokio::test(start_paused = true)]
async fn process_does_not_retain_a_task_that_has_ended() {
    struct Task;
    #[expect(clippy::manual_noop_waker, reason = "the test counts its references")]
    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    let process = new_cluster(1).client();
    let task = Arc::new(Task);
    let waker = Waker::from(Arc::clone(&task));
    let poll = pin!(process.run(async {})).poll(&mut Context::from_waker(&waker));
    drop(waker);
    assert!(poll.is_ready());
    assert_eq!(Arc::strong_count(&task), 1);
}
