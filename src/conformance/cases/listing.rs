//! Listing locks by name prefix.

use crate::conformance::{
    context::{Context, connect},
    runner::{Case, cases},
};

pub(super) const CASES: &[Case] = cases![listing_prefix_is_literal_text,];

async fn listing_prefix_is_literal_text(cx: &Context) {
    let locker = connect(cx.builder()).await;
    let names = ["a", "a%", "a%2F", "a*1", "a/1", "a?1", "a[b]", "a\\b", "ab", "é"];
    let _guard = locker.acquire_all(names).await.unwrap();
    for prefix in ["", "a", "a%", "a%2", "a*", "a/", "a?", "a[", "a[b]", "a\\", "*", "b", "é"] {
        let held = locker.holders_with_prefix(prefix).await.unwrap();
        let listed: Vec<&str> = held.iter().map(|(name, _)| name.as_str()).collect();
        let expected: Vec<&str> =
            names.into_iter().filter(|name| name.starts_with(prefix)).collect();
        assert_eq!(listed, expected, "{prefix}");
    }
}
