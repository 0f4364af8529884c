//! The scenarios that the manual describes.

mod assumptions;
mod blocking_leader;
mod deployment;
mod matrix;
