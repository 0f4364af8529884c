//! Diagnostics on stderr. Write errors, such as a broken pipe, are ignored.

use std::io::{self, IsTerminal, Write};

use super::show::escape;
use crate::exit::End;

/// The maximum number of characters in a message.
const MAX_CHARS: usize = 1_600;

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
    // A single write does not interleave with the command's output.
    io::stderr().write_all(format!("quorumlock: {}\n", one_line(text)).as_bytes()).ok();
}

/// Prints a message only if stderr is a terminal, to keep logs quiet.
pub(crate) fn note_if_interactive(text: &str) {
    if io::stderr().is_terminal() {
        note(text);
    }
}

/// Escapes and shortens untrusted text. Keeps the end, which usually states the cause.
pub(crate) fn one_line(text: &str) -> String {
    let mut shown: Vec<char> = escape(text).collect();
    if shown.len() > MAX_CHARS {
        shown.splice(MAX_CHARS / 2..shown.len().saturating_sub(MAX_CHARS / 2), ['…']);
    }
    shown.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_escaped_and_bounded() {
        assert_eq!(one_line("ä\n\x1b[2J\u{202e}\u{200b}"), r"ä\n\u{1b}[2J\u{202e}\u{200b}");
        let long = one_line(&format!("name {}: cause", "\x1b".repeat(9_000)));
        assert!(long.starts_with("name") && long.ends_with("cause") && long.len() < 2_000);
    }
}
