//! Diagnostics on stderr. Write errors, such as a broken pipe, are ignored.

use std::io::{self, Write};

use crate::limits::End;

/// An exit status and an error message.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) end: End,
    /// The message, or an empty string to print nothing.
    pub(crate) why: String,
}

impl Failure {
    /// Creates a failure without a message.
    pub(crate) fn silent(end: End) -> Self {
        Self { end, why: String::new() }
    }

    pub(crate) fn new(end: End, why: &(impl ToString + ?Sized)) -> Self {
        Self { end, why: why.to_string() }
    }
}

/// Prints a line to stderr, with a prefix that distinguishes it from the command's output.
pub(crate) fn note(text: &str) {
    writeln!(io::stderr(), "quorumlock: {text}").ok();
}
