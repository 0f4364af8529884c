//! The methods of `Locker` for a single lock.

mod blocked_work;
mod identity;
mod nesting;
mod own_attempts;
mod paused_calls;
mod run;
mod shared_tries;
mod shutdown;
mod tickets;
mod unique_job;
