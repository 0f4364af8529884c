//! Boxes that hide the type of an internal future from applications.
//!
//! rustc recurses through nested futures to compute their layout and to prove `Send`, and fails at the
//! application's `recursion_limit`. A public future therefore awaits internal ones only through a box:
//!
//! | Internal future | Box | Recursion that ends at the box |
//! |---|---|---|
//! | `Send` | [`FutureExt::boxed`](futures::FutureExt::boxed) | Layout and `Send` |
//! | `Send`, in a public future that is `Sync` | [`boxed_sync`] | Layout and `Send` |
//! | Refers to the caller's closure or future, which need not be `Send` | [`Box::pin`] | Layout |
//!
//! `Box::pin` lengthens the proof of `Send` by three steps. The caller's future is therefore pinned
//! outside the box where possible.

use std::pin::Pin;

/// Erases the type of `future`, like [`FutureExt::boxed`](futures::FutureExt::boxed), but keeps it `Sync`.
pub(crate) fn boxed_sync<'a, T>(
    future: impl Future<Output = T> + Send + Sync + 'a,
) -> Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>> {
    Box::pin(future)
}
