//! Fenced values in memory, for tests and for resources that only one process writes.
//!
//! ```
//! use quorumlock::{FencingToken, fenced::memory::Resources};
//!
//! let accounts = Resources::<i64>::new();
//! let (late, current) = (FencingToken::new(33), FencingToken::new(34));
//!
//! // A closure that only returns the value is a fenced read: it raises the fence too.
//! let balance = accounts.write("alice", current, |balance| *balance)?;
//! let refused = accounts.write("alice", late, |stored| *stored = 50).unwrap_err();
//! assert_eq!(refused.newest, current);
//!
//! accounts.write("alice", current, |stored| *stored = balance + 100)?;
//! assert_eq!(accounts.get("alice"), Some(100));
//! # Ok::<(), quorumlock::fenced::StaleToken>(())
//! ```

use std::{collections::BTreeMap, sync::Arc};

use super::StaleToken;
use crate::{client::guard::shared_guard::SharedGuard, runtime::Mutex, types::FencingToken};

/// A map of named values, each protected by its own fence.
///
/// Use `Resources<()>` to protect external state, such as a file that only this process writes.
///
/// Fences are not persisted, so the first write after a restart is accepted with any token. Entries
/// are never removed.
#[derive(Debug, Default)]
pub struct Resources<T = ()> {
    by_name: Mutex<BTreeMap<String, Arc<Mutex<Fenced<T>>>>>,
}

/// A value and the largest token that it has seen.
#[derive(Debug, Default)]
struct Fenced<T> {
    newest: Option<FencingToken>,
    value: T,
}

impl<T: Default> Resources<T> {
    /// Creates an empty collection.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs `write` on the value, unless the token is stale. A new resource has the default value.
    ///
    /// Writes to the same resource are serialized by a blocking mutex, so keep `write` short in
    /// async code. Accessing the same resource from inside `write` deadlocks.
    ///
    /// # Errors
    ///
    /// Returns [`StaleToken`] without calling `write` if the resource has seen a greater token.
    ///
    /// # Panics
    ///
    /// Propagates a panic from `write`. The fence stays raised, and partial changes are kept.
    pub fn write<R>(
        &self,
        resource: &str,
        token: FencingToken,
        write: impl FnOnce(&mut T) -> R,
    ) -> Result<R, StaleToken> {
        let resource = self.resource(resource);
        let mut fenced = resource.lock();
        if let Some(newest) = fenced.newest.filter(|newest| token < *newest) {
            return Err(StaleToken { presented: token, newest });
        }
        // Raise the fence first, because `write` may panic after changing the value.
        fenced.newest = Some(token);
        Ok(write(&mut fenced.value))
    }

    /// Raises the resource's fence to a reader's token, unless it is already higher, so that earlier
    /// writers are rejected from now on. Call this first in [`run_shared`](crate::Locker::run_shared).
    pub fn exclude_writers(&self, resource: &str, reader: &SharedGuard) {
        self.write(resource, reader.token(), |_| ()).ok();
    }

    fn resource(&self, name: &str) -> Arc<Mutex<Fenced<T>>> {
        let mut by_name = self.by_name.lock();
        if let Some(resource) = by_name.get(name) {
            return Arc::clone(resource);
        }
        Arc::clone(by_name.entry(name.to_owned()).or_default())
    }
}

impl<T> Resources<T> {
    /// Returns the greatest token that the resource has seen. Blocks during a write to it.
    ///
    /// Use this for monitoring only: checking the result and then writing is not atomic.
    #[must_use]
    pub fn newest(&self, resource: &str) -> Option<FencingToken> {
        self.existing(resource).and_then(|resource| resource.lock().newest)
    }

    /// Returns a clone of the value, or `None` if it was never written. Blocks during a write to
    /// it.
    ///
    /// This does not raise the fence. If a later write depends on the value, read it with
    /// [`write`](Self::write) instead.
    #[must_use]
    pub fn get(&self, resource: &str) -> Option<T>
    where
        T: Clone,
    {
        let resource = self.existing(resource)?;
        let fenced = resource.lock();
        fenced.newest.map(|_| fenced.value.clone())
    }

    fn existing(&self, name: &str) -> Option<Arc<Mutex<Fenced<T>>>> {
        self.by_name.lock().get(name).map(Arc::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::{
        panic::{self, AssertUnwindSafe},
        sync::mpsc,
        thread,
    };

    use proptest::prelude::*;

    const A: FencingToken = FencingToken::new(33);
    const B: FencingToken = FencingToken::new(34);

    fn stale(presented: FencingToken, newest: FencingToken) -> StaleToken {
        StaleToken { presented, newest }
    }

    #[test]
    fn a_smaller_token_is_refused_and_writes_nothing() {
        let log = Resources::<Vec<&str>>::new();
        log.write("a", B, |log| log.push("new")).unwrap();
        assert_eq!(log.write("a", A, |log| log.push("late")), Err(stale(A, B)));
        assert_eq!(log.get("a"), Some(vec!["new"]));
        assert_eq!(log.newest("a"), Some(B));
    }

    #[test]
    fn the_same_holder_may_write_twice() {
        let log = Resources::<Vec<&str>>::new();
        log.write("a", A, |log| log.push("one")).unwrap();
        log.write("a", A, |log| log.push("two")).unwrap();
        assert_eq!(log.get("a"), Some(vec!["one", "two"]));
    }

    #[test]
    fn a_refused_token_does_not_lower_the_fence() {
        let files = Resources::<()>::new();
        files.write("a", B, |()| ()).unwrap();
        assert_eq!(files.write("a", FencingToken::new(1), |()| ()).unwrap_err().newest, B);
        assert_eq!(files.write("a", A, |()| ()), Err(stale(A, B)));
    }

    #[test]
    fn fences_are_independent_per_name() {
        let files = Resources::<()>::new();
        files.write("a", B, |()| ()).unwrap();
        files.write("b", A, |()| ()).unwrap();
        assert_eq!((files.newest("a"), files.newest("b")), (Some(B), Some(A)));
        assert_eq!((files.newest("c"), files.get("c")), (None, None));
    }

    #[test]
    fn tokens_compare_numerically() {
        let files = Resources::<()>::new();
        files.write("a", FencingToken::new(9), |()| ()).unwrap();
        files.write("a", FencingToken::new(10), |()| ()).unwrap();
        let nine = files.write("a", FencingToken::new(9), |()| ());
        assert_eq!(nine, Err(stale(FencingToken::new(9), FencingToken::new(10))));
        files.write("a", FencingToken::new(FencingToken::MAX.get() - 1), |()| ()).unwrap();
        files.write("a", FencingToken::MAX, |()| ()).unwrap();
    }

    #[test]
    fn a_writer_that_panics_leaves_the_fence_raised() {
        let log = Resources::<Vec<&str>>::new();
        let write = || log.write("a", B, |_| panic!("half-way"));
        panic::catch_unwind(AssertUnwindSafe(write)).expect_err("a panic");
        assert_eq!(log.write("a", A, |log| log.push("late")), Err(stale(A, B)));
        log.write("a", B, |log| log.push("again")).unwrap();
    }

    #[test]
    fn write_blocks_only_the_same_resource() {
        let log = Resources::<Vec<&str>>::new();
        let (entered, has_entered) = mpsc::channel();
        let (go, goes) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let log = &log;
            let slow = scope.spawn(move || {
                log.write("a", A, |log| {
                    entered.send(()).unwrap();
                    goes.recv().unwrap();
                    log.push("slow");
                })
            });
            has_entered.recv().unwrap();
            log.write("b", A, |log| log.push("at once")).unwrap();
            let newer = scope.spawn(|| log.write("a", B, |log| log.push("newer")));
            go.send(()).unwrap();
            slow.join().unwrap().unwrap();
            newer.join().unwrap().unwrap();
        });
        assert_eq!(log.get("a"), Some(vec!["slow", "newer"]));
        assert_eq!(log.write("a", A, |log| log.push("late")), Err(stale(A, B)));
    }

    #[test]
    fn concurrent_writes_keep_token_order() {
        let log = Resources::<Vec<u64>>::new();
        thread::scope(|scope| {
            for offset in 0..4 {
                let log = &log;
                scope.spawn(move || {
                    for number in (offset..2_000).step_by(4) {
                        let token = FencingToken::new(number);
                        log.write("a", token, |log| log.push(number)).ok();
                    }
                });
            }
        });
        let log = log.get("a").unwrap();
        assert!(log.is_sorted(), "{log:?}");
        assert_eq!(log.last(), Some(&1_999));
    }

    proptest! {
        // The model: a resource refuses a token if it has seen a larger one.
        #[test]
        fn only_tokens_below_the_fence_are_rejected(
            steps in prop::collection::vec((0_usize..3, 0_u64..20), 1..60),
        ) {
            let names = ["a", "b", "c"];
            let log = Resources::<Vec<u64>>::new();
            let mut observed: [Vec<u64>; 3] = Default::default();
            for (name, number) in steps {
                let token = FencingToken::new(number);
                let written = log.write(names[name], token, |log| log.push(number));
                let newest = observed[name].iter().copied().max().map(FencingToken::new);
                let refused = newest.filter(|newest| token < *newest);
                prop_assert_eq!(written, refused.map_or(Ok(()), |newest| Err(stale(token, newest))));
                if refused.is_none() {
                    observed[name].push(number);
                }
            }
            for (name, observed) in names.into_iter().zip(observed) {
                prop_assert_eq!(log.get(name).unwrap_or_default(), observed);
            }
        }
    }
}
