//! The scenarios that the manual describes.

mod kleppmann;
