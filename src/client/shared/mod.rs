//! Recipes that combine several locks: semaphores, read/write locks and sets of locks.

mod semaphore;
mod read_write;
pub(crate) mod multi;
