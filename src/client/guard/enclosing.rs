//! Records the locks whose work this thread is polling. That work is cancelled when one of them ends,
//! so its wait for the same lock could never succeed.
//!
//! Spawned tasks and joined siblings are polled outside the work, and may wait for the lock. The exception is a
//! future that the work polls first and then passes on.

use std::{cell::RefCell, ptr};

use tokio::task;

use crate::backend::loss::LossSignal;

thread_local! {
    static ENCLOSING: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
}

#[derive(PartialEq, Eq)]
struct Entry {
    /// The address of the lock's loss signal, which is only compared.
    address: usize,
    /// Tells the work from the tasks of a `LocalSet` that it drives.
    task: Option<task::Id>,
}

impl Entry {
    fn of(lock: &LossSignal) -> Self {
        Self { address: ptr::from_ref(lock).addr(), task: task::try_id() }
    }
}

/// Lasts for one poll of the work under some locks.
pub(in crate::client) struct Scope {
    /// The number of locks in the outer scopes.
    outer: usize,
}

impl Scope {
    pub(in crate::client) fn enter<'a>(locks: impl IntoIterator<Item = &'a LossSignal>) -> Self {
        let outer = with_enclosing(|enclosing| enclosing.len());
        for lock in locks {
            with_enclosing(|enclosing| enclosing.push(Entry::of(lock)));
        }
        Self { outer }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        with_enclosing(|enclosing| enclosing.truncate(self.outer));
    }
}

pub(in crate::client) fn is_empty() -> bool {
    with_enclosing(|enclosing| enclosing.len()) == 0
}

pub(super) fn contains(lock: &LossSignal) -> bool {
    with_enclosing(|enclosing| enclosing.contains(&Entry::of(lock)))
}

/// A thread that is exiting may already have dropped its list, and then detects no nesting.
fn with_enclosing<T: Default>(access: impl FnOnce(&mut Vec<Entry>) -> T) -> T {
    ENCLOSING.try_with(|enclosing| access(&mut enclosing.borrow_mut())).unwrap_or_default()
}
