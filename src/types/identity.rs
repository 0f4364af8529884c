//! The client identity that is stored with each lock.

use std::process;

use super::options::OptionsError;

const MAX: usize = 128;

/// Validates an identity. Whitespace is forbidden because the protocol uses it as a separator.
pub(crate) fn check(identity: &str) -> Result<(), OptionsError> {
    let is_word = !identity.is_empty() && identity.chars().all(is_part);
    if is_word && identity.len() <= MAX {
        return Ok(());
    }
    Err(OptionsError::Identity { identity: identity.to_owned(), max: MAX })
}

fn is_part(c: char) -> bool {
    !c.is_whitespace() && !c.is_control()
}

/// Returns the default identity: the first 16 characters of the hostname, a colon and the PID.
pub(crate) fn of_process() -> String {
    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    let host: String = host.chars().filter(|c| is_part(*c)).take(MAX / 8).collect();
    format!("{host}:{}", process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_one_word() {
        for good in ["pod-7", "ä@b:4711", &*"x".repeat(128), &*of_process()] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["", " ", "pod 7", "a\nb", "a\u{a0}b", &*"x".repeat(129)] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }
}
