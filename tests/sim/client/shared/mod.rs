//! Semaphores, readers and sets of locks.

mod mixed_load;
mod multi;
mod run_all;
mod readers;
mod semaphore;
mod semaphore_load;
mod permits;
mod downgrade;
