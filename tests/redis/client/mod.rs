//! The public API of `src/client`.

mod connecting;
mod diagnostics;
mod guard;
mod inputs;
mod jobs;
mod nodes;
