//! The events of every backend explain a wait and a loss, and reveal no ticket.

use std::sync::LazyLock;

use quorumlock::{
    LockOptions, OwnerId,
    conformance::internal::{Context, HOUR, SECOND, assert_waits, eventually},
};

use crate::logs::Logs;

static LOGS: LazyLock<Logs> = LazyLock::new(|| {
    let logs = Logs::default();
    logs.capture_library_globally();
    logs
});

pub(crate) async fn check(cx: &Context) {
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
}

async fn logged(level: &str, lock: &str, text: &str) {
    eventually(&format!("a {level} event with {text:?}"), async || {
        let mut events = LOGS.messages().into_iter();
        events.any(|event| event.starts_with(level) && event.contains(lock) && event.contains(text))
    })
    .await;
}
