//! Semaphores, read/write locks and sets of locks.

mod mixed_load;
mod multi;
mod run_all;
mod read_write;
mod semaphore;
mod semaphore_load;
mod permits;
mod downgrade;
