//! Records the locks whose work this thread is polling. That work is cancelled when one of them ends,
//! so its wait for the same lock could never succeed.
//!
//! Spawned tasks and joined siblings are polled outside the work, and may wait for the lock. The exceptions are
//! the tasks of a `LocalSet` that the work drives, and a future that the work polls first and then passes on.

use std::{cell::RefCell, ptr};

use crate::backend::loss::LossSignal;

thread_local! {
    /// The addresses of the locks' loss signals, which are only compared.
    static ENCLOSING: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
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
            with_enclosing(|enclosing| enclosing.push(address(lock)));
        }
        Self { outer }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        with_enclosing(|enclosing| enclosing.truncate(self.outer));
    }
}

pub(super) fn is_empty() -> bool {
    with_enclosing(|enclosing| enclosing.len()) == 0
}

pub(super) fn contains(lock: &LossSignal) -> bool {
    with_enclosing(|enclosing| enclosing.contains(&address(lock)))
}

fn address(lock: &LossSignal) -> usize {
    ptr::from_ref(lock).addr()
}

/// A thread that is exiting may already have dropped its list, and then detects no nesting.
fn with_enclosing<T: Default>(access: impl FnOnce(&mut Vec<usize>) -> T) -> T {
    ENCLOSING.try_with(|enclosing| access(&mut enclosing.borrow_mut())).unwrap_or_default()
}
