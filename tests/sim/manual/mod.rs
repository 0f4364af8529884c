//! The scenarios that the manual describes.

mod assumptions;
mod deployment;
mod matrix;
