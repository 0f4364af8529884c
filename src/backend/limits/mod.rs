//! Bounds the load that one client puts on its servers, so that its renewals keep their capacity.

pub(crate) mod capacity;
pub(crate) mod local_queue;
pub(crate) mod slot_turns;
pub(crate) mod headroom;
pub(super) mod throttle;
