//! Recipes that combine several locks: semaphores, read/write locks and sets of locks.

pub(crate) mod multi;
mod semaphore;
pub(crate) mod read_write;
