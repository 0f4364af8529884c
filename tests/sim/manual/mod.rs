//! The scenarios that the manual describes.

mod assumptions;
mod matrix;
