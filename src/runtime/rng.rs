//! Randomness for owner IDs, jitter and sequence numbers.

#[cfg(feature = "sim")]
use std::sync::Arc;

#[cfg(feature = "sim")]
use parking_lot::Mutex;
use uuid::Uuid;

/// A system or seeded random number generator.
#[derive(Clone, Debug, Default)]
pub(crate) enum RandomSource {
    /// Reads from the OS on every call. Forked children would inherit cached RNG state and generate
    /// duplicate IDs.
    #[default]
    System,
    /// Deterministic, for simulation.
    #[cfg(feature = "sim")]
    Seeded(Arc<Mutex<rand::rngs::StdRng>>),
}

impl RandomSource {
    /// Returns 128 bits, of which at least 122 are random.
    pub(crate) fn bits(&self) -> u128 {
        match self {
            Self::System => Uuid::new_v4().as_u128(),
            #[cfg(feature = "sim")]
            Self::Seeded(rng) => rand::RngExt::random(&mut *rng.lock()),
        }
    }

    /// Returns a random number in `0..=100`.
    pub(crate) fn percent(&self) -> u32 {
        let [low, high, ..] = self.bits().to_le_bytes();
        u32::from(u16::from_le_bytes([low, high])) % 101
    }
}
