//! Recipes with several holders or locks: readers, semaphores and sets of locks.

mod overdraft;
pub(crate) mod multi;
mod semaphore;
pub(crate) mod readers;
