//! Asks the operator to confirm a command.

use std::io::{self, Write};

use crate::output::failure::note;

/// Prints `question`, and returns whether the operator has answered yes.
pub(super) fn is_confirmed(question: &str) -> bool {
    write!(io::stderr(), "{question} [y/N] ").ok();
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).ok();

    let is_confirmed = is_yes(&answer);
    if !is_confirmed {
        note("nothing was changed, because the answer was not \"yes\"");
    }
    is_confirmed
}

fn is_yes(answer: &str) -> bool {
    let word = answer.trim().trim_matches(['"', '\'', '.', '!']);
    word.eq_ignore_ascii_case("y") || word.eq_ignore_ascii_case("yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_yes_confirms() {
        for answer in ["y\n", "Y", "Yes\r\n", " YES ", "yes.", "\"yes\""] {
            assert!(is_yes(answer), "{answer:?}");
        }
        for answer in ["", "\n", "n", "no", "yes?", "yes, but", "y/N"] {
            assert!(!is_yes(answer), "{answer:?}");
        }
    }
}
