//! The scenarios that the manual describes.

mod assumptions;
mod blocking_leader;
mod cache;
mod deployment;
mod matrix;
mod readme;
