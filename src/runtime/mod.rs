//! Clocks, randomness, timers and tasks.

pub(crate) mod watch;
pub(crate) mod rng;
#[cfg(feature = "sim")]
pub(crate) mod gate;
pub(crate) mod clock;
pub(crate) mod timer;
pub(crate) mod future_set;
pub(crate) mod io_thread;
pub(crate) mod spawn;
pub(crate) mod pacer;
pub(crate) mod backoff;
pub(crate) mod race;
pub(crate) mod resolver;
pub(crate) mod dial;
pub(crate) mod lookup_timer;
pub(crate) mod boxed;

// The items that many modules use.
pub(crate) use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::{
    backoff::Backoff,
    boxed::boxed_sync,
    clock::{Clock, Moment, due_after},
    future_set::FutureSet,
    rng::RandomSource,
    spawn::{Environment, Placement, Spawner, is_in_runtime},
    timer::Timer,
};
