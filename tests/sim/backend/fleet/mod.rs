//! Operations on a whole fleet.

mod admit;
