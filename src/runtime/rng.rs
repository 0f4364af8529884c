//! Where chance comes from: owner ids, jitter, and the numbers of commands.

#[cfg(feature = "sim")]
use std::sync::{Arc, Mutex, PoisonError};

use uuid::Uuid;

/// A source of chance: the operating system's, or a seed's.
#[derive(Clone, Debug, Default)]
pub(crate) enum RandomSource {
    /// The operating system, asked each time. What a process keeps of chance, its forked children would repeat.
    #[default]
    System,
    /// Repeatable: for the simulation.
    #[cfg(feature = "sim")]
    Seeded(Arc<Mutex<rand::rngs::StdRng>>),
}

impl RandomSource {
    /// 128 bits, of which 122 at least are random.
    pub(crate) fn bits(&self) -> u128 {
        match self {
            Self::System => Uuid::new_v4().as_u128(),
            #[cfg(feature = "sim")]
            Self::Seeded(rng) => {
                rand::RngExt::random(&mut *rng.lock().unwrap_or_else(PoisonError::into_inner))
            }
        }
    }

    /// A number of 0..=100.
    pub(crate) fn percent(&self) -> u32 {
        let [low, high, ..] = self.bits().to_le_bytes();
        u32::from(u16::from_le_bytes([low, high])) % 101
    }
}
