//! The public API of `src/client`.

mod builder;
mod guard;
mod locker;
mod inspect;
mod shared;
mod leader;
mod jobs;
mod bursts;
mod overload;
mod hot_name;
mod signals;
mod unfinished;
