//! Limits on the requests in flight to one node.
//!
//! Each class of request has its own limit, so a burst of acquisitions cannot crowd out the renewal of a held lock.
//! Releases are never refused; the driver queues them and limits them separately.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::backend) enum Class {
    Acquire,
    /// A caller's request for a lock that was already granted, such as `extend`.
    Holder,
    /// A background renewal or repair.
    Renewal,
}

/// The number of requests of each class that are queued or awaiting a reply.
#[derive(Debug, Default)]
pub(in crate::backend) struct InFlight {
    acquire: AtomicUsize,
    holder: AtomicUsize,
    renewal: AtomicUsize,
}

impl InFlight {
    pub(in crate::backend) fn counter(&self, class: Class) -> &AtomicUsize {
        match class {
            Class::Acquire => &self.acquire,
            Class::Holder => &self.holder,
            Class::Renewal => &self.renewal,
        }
    }

    /// Returns the count of the class that is closest to its limit.
    pub(in crate::backend) fn busiest(&self) -> usize {
        let counters = [&self.acquire, &self.holder, &self.renewal];
        counters.iter().map(|counter| counter.load(Ordering::Relaxed)).fold(0, usize::max)
    }
}

/// Counts one request against the limit of its class until it is dropped.
#[derive(Debug)]
pub(in crate::backend) struct Permit {
    in_flight: Arc<InFlight>,
    class: Class,
}

impl Permit {
    pub(in crate::backend) fn take(
        in_flight: &Arc<InFlight>,
        class: Class,
        max: usize,
    ) -> Option<Self> {
        let permit = Self { in_flight: Arc::clone(in_flight), class };
        let earlier = in_flight.counter(class).fetch_add(1, Ordering::Relaxed);
        // Over the limit, dropping the permit undoes the increment.
        (earlier < max).then_some(permit)
    }

    pub(in crate::backend) fn is_renewal(&self) -> bool {
        self.class == Class::Renewal
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.in_flight.counter(self.class).fetch_sub(1, Ordering::Relaxed);
    }
}
