//! The scenarios that the manual describes.

mod editor;
mod kleppmann;
mod transfer;
