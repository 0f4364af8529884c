//! Recipes that combine several locks: semaphores, read/write locks and sets of locks.

mod overdraft;
pub(crate) mod multi;
mod semaphore;
pub(crate) mod read_write;
