//! The events of every backend explain a wait, a loss and an outage, and reveal no ticket.

use std::sync::LazyLock;

use quorumlock::{
    LockOptions, OwnerId,
    internal::conformance::{HOUR, SECOND, assert_waits, eventually},
};
use tokio::time::sleep;

use crate::{faulty::Faulty, logs::Logs, stores::Action};

static LOGS: LazyLock<Logs> = LazyLock::new(|| {
    let logs = Logs::default();
    logs.capture_library_globally();
    logs
});

pub(crate) async fn check(cx: &Faulty) {
    LazyLock::force(&LOGS);
    // Other tests may share this process and its log.
    let name = format!("logged-{}", OwnerId::random());
    let (holder, rival) = cx.pair().await;

    let ticket = holder.acquire(&name).await.unwrap().detach(HOUR).await.unwrap();
    assert_waits(rival.acquire(&name)).await;
    logged("DEBUG", &name, "lock is held").await;

    let _freed = holder.resume(&ticket).await.unwrap();
    rival.force_release(&name, &rival.holder(&name).await.unwrap().unwrap()).await.unwrap();
    logged("WARN", &name, "the servers no longer have the lock").await;

    // The guard is never used again, so the client must log its expiry unprompted.
    let limited = holder.with_options(LockOptions::new().max_hold(2 * SECOND));
    let _expired = limited.acquire(&name).await.unwrap();
    logged("WARN", &name, "reached max_hold").await;

    let text = ticket.to_string();
    let secret = text.split('.').nth(2).unwrap();
    assert_eq!(LOGS.messages().into_iter().find(|event| event.contains(secret)), None);

    only_a_lasting_outage_is_reported(cx).await;
}

async fn only_a_lasting_outage_is_reported(cx: &Faulty) {
    let warnings = Logs::default();
    let _logging = warnings.capture_warnings();
    let locker = cx.client().await.with_options(LockOptions::new().wait_timeout(HOUR));

    cx.apply_to_all(Action::Freeze);
    let thaw = async {
        sleep(2 * SECOND).await;
        cx.apply_to_all(Action::Thaw);
    };
    let (acquired, ()) = tokio::join!(locker.acquire("brief"), thaw);
    acquired.unwrap().release().await.unwrap();
    assert_eq!(warnings.take(), [""; 0]);

    cx.apply_to_all(Action::Kill);
    let waiters = async { tokio::join!(locker.acquire("first"), locker.acquire("second")) };
    let reports = || warnings.messages().concat().matches("too few nodes are voting").count();
    let reported = async {
        eventually("a warning", async || reports() > 0).await;
        sleep(2 * SECOND).await;
    };
    tokio::select! {
        results = waiters => panic!("{results:?}"),
        () = reported => {}
    }
    assert_eq!(reports(), 1, "{:?}", warnings.messages());
}

async fn logged(level: &str, lock: &str, text: &str) {
    eventually(&format!("a {level} event with {text:?}"), async || {
        let mut events = LOGS.messages().into_iter();
        events.any(|event| event.starts_with(level) && event.contains(lock) && event.contains(text))
    })
    .await;
}
