//! The manual's editor, when a browser disconnects while its write is in flight.

use crate::support::{
    Proxy, Server, futures::eventually_async, manual::assert_documented, timing::LIMIT,
};

include!("page.rs");

/// Lets Alice's write arrive after Bob has opened the page with `open`. Returns whether it changed
/// the page that Bob is editing.
async fn late_write_is_accepted(
    open: impl AsyncFn(&Locker, &FenceConnection, &Server) -> (Vec<u8>, String),
) -> bool {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let alice = FenceConnection::new(&proxy.url()).unwrap().timeout(LIMIT);
    let bob = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    let locker = Locker::open("memory://").await.unwrap();
    let until_free = async || drop(locker.acquire("page:7").await.unwrap().release().await);

    let (_, ticket) = open(&locker, &alice, &server).await;
    save(&locker, &alice, &ticket, b"first").await.unwrap();
    until_free().await;

    let (_, ticket) = open(&locker, &alice, &server).await;
    proxy.hold_requests();
    tokio::select! {
        result = save(&locker, &alice, &ticket, b"late") => panic!("{result:?}"),
        () = eventually_async("the write", LIMIT,|| proxy.held_bytes() > 0) => {}
    }
    until_free().await;

    let (text, ticket) = open(&locker, &bob, &server).await;
    assert_eq!(text, b"first");
    let calls = server.calls("evalsha");
    proxy.pass();
    eventually_async("the late write", LIMIT, || server.calls("evalsha") > calls).await;
    let page = server.get("page:7").unwrap();

    save(&locker, &bob, &ticket, b"bob").await.unwrap();
    page != "first"
}

#[tokio::test]
async fn editor_overwrites_an_unseen_write_unless_it_loads_with_a_token() {
    assert_documented(include_str!("../../../../docs/tickets.md"), include_str!("page.rs"));
    let documented = async |locker: &Locker, redis: &FenceConnection, _: &Server| {
        open_editor(locker, redis).await.unwrap()
    };
    assert!(!late_write_is_accepted(documented).await);

    let without_token = async |locker: &Locker, _: &FenceConnection, server: &Server| {
        let guard = locker.try_acquire("page:7").await.unwrap();
        let text = server.get("page:7").unwrap_or_default().into_bytes();
        (text, guard.detach(Duration::from_mins(10)).await.unwrap().to_string())
    };
    assert!(late_write_is_accepted(without_token).await);
}
