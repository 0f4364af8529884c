//! The queue positions of protocol v1.
#![allow(deprecated, reason = "this module implements the deprecated items")]

use std::{array, iter::Flatten};

use crate::types::OwnerId;

/// A queue position in protocol v1, encoded in the first three digits of an owner ID.
#[deprecated(note = "seats are no longer used for waiting")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seat(u16);

impl Seat {
    /// The number of distinct seats.
    pub const COUNT: u16 = 1_000;

    /// Creates a seat from `number` modulo [`COUNT`](Self::COUNT).
    #[must_use]
    pub const fn new(number: u16) -> Self {
        Self(number % Self::COUNT)
    }

    /// Returns the seat number.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Returns the three decimal digits of the seat number.
    #[must_use]
    pub const fn digits(self) -> [u16; 3] {
        [self.0 / 100, self.0 / 10 % 10, self.0 % 10]
    }
}

/// A fixed-capacity list of seats.
#[deprecated(note = "seats are no longer used for waiting")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seats([Option<Seat>; Self::MOST]);

impl Seats {
    /// The capacity of the list.
    pub const MOST: usize = 6;
    /// The empty list.
    pub const NONE: Self = Self([None; Self::MOST]);
}

impl From<Seat> for Seats {
    fn from(only: Seat) -> Self {
        [only].into_iter().collect()
    }
}

impl FromIterator<Seat> for Seats {
    fn from_iter<I: IntoIterator<Item = Seat>>(seats: I) -> Self {
        let mut seats = seats.into_iter().fuse();
        Self(array::from_fn(|_| seats.next()))
    }
}

impl IntoIterator for Seats {
    type Item = Seat;
    type IntoIter = Flatten<array::IntoIter<Option<Seat>, { Self::MOST }>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().flatten()
    }
}

/// The bit offset of the seat in an owner ID.
const SEAT_AT: u32 = 116;

impl OwnerId {
    /// Returns this ID with its first three digits replaced by `seat`.
    #[deprecated(note = "owner IDs now start with a timestamp instead of a seat")]
    #[must_use]
    pub fn on_seat(self, seat: Seat) -> Self {
        let [hundreds, tens, ones] = seat.digits().map(u128::from);
        let digits = hundreds << 8 | tens << 4 | ones;
        let rest = self.bits() & !(0xfff << SEAT_AT);
        Self::of_bits(digits << SEAT_AT | rest)
    }

    /// Returns the seat encoded in this ID, taking each hexadecimal digit modulo 10.
    #[deprecated(note = "owner IDs now start with a timestamp instead of a seat")]
    #[must_use]
    pub fn seat(self) -> Seat {
        let [high, low, ..] = self.bits().to_be_bytes().map(u16::from);
        let digits = [high / 16, high % 16, low / 16].map(|digit| digit % 10);
        Seat::new(
            digits.iter().fold(0, |number, digit| number.saturating_mul(10).saturating_add(*digit)),
        )
    }
}
