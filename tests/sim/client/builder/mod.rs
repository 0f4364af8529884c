//! Options and connecting.

mod lazy;
mod options;
