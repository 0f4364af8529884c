//! Seeded random choices that concurrent tasks can share.

use std::{cell::RefCell, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};

pub struct Dice(RefCell<StdRng>);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(RefCell::new(StdRng::seed_from_u64(seed)))
    }

    /// Returns dice whose results do not depend on the further use of these.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::new(self.0.borrow_mut().random())
    }

    pub fn below(&self, limit: usize) -> usize {
        self.0.borrow_mut().random_range(0..limit)
    }

    pub fn chance(&self, percent: u32) -> bool {
        self.0.borrow_mut().random_ratio(percent, 100)
    }

    pub fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    pub fn up_to(&self, max: Duration) -> Duration {
        max.mul_f64(self.0.borrow_mut().random())
    }

    /// Like [`up_to`](Self::up_to), but each order of magnitude down to a thousandth is equally likely.
    pub fn any_scale_up_to(&self, max: Duration) -> Duration {
        self.up_to(max / (1 << self.below(11)))
    }
}
