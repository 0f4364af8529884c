//! The scripts of the manual's shell functions, beside a `Fence`.

use quorumlock::{FenceConnection, FencingToken, fenced::redis::Fence};

use crate::support::Server;

const PAGE: &str = include_str!("../../../docs/fencing.md");

/// Returns the Lua text that the shell function passes to `EVAL`.
fn script(function: &str) -> &'static str {
    let (_, body) = PAGE.split_once(&format!("\n{function}() {{")).unwrap();
    body.split('"').nth(1).unwrap()
}

#[tokio::test]
async fn shell_functions_share_the_fence_of_programs() {
    let server = Server::start();
    let redis = FenceConnection::new(&server.url()).unwrap();
    let fence = Fence::of("catalog");
    assert!(PAGE.contains(&format!("`{}`", fence.key())));
    let write = |token: &str, value: &str| {
        let call = ["EVAL", script("fenced"), "2", fence.key(), "data", token];
        server.command(&[&call[..], &["SET", "data", value]].concat());
    };
    let exclude_writers = |token: &str| {
        server.command(&["EVAL", script("exclude_writers"), "1", fence.key(), token]);
    };
    let is_stale = async |token: u64| {
        let claimed = fence.claim(&redis, FencingToken::new(token)).await;
        claimed.is_err_and(|error| error.is_stale())
    };

    write("9", "first");
    assert!(is_stale(8).await);

    fence.claim(&redis, FencingToken::new(10)).await.unwrap();
    write("9", "late");
    assert_eq!(server.get("data").as_deref(), Some("first"));

    // A reader with a smaller token does not lower the fence.
    exclude_writers("12");
    exclude_writers("11");
    assert!(is_stale(11).await);
    assert!(!is_stale(12).await);
}
