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

/// Turns any text into an identity that passes [`check`], unless it is empty.
pub(crate) fn sanitize(text: &str) -> String {
    let mut identity: String =
        text.chars().take(MAX).map(|c| if is_part(c) { c } else { '_' }).collect();
    while identity.len() > MAX {
        identity.pop();
    }
    identity
}

fn is_part(c: char) -> bool {
    !c.is_whitespace() && !c.is_control()
}

/// Returns the default identity: the hostname, a colon and the PID.
pub(crate) fn of_process() -> String {
    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    compose(&host, process::id())
}

/// Shortens the hostname only if the identity would be too long, which Linux hostnames never are.
fn compose(host: &str, id: u32) -> String {
    let suffix = format!(":{id}");
    let mut host: String = host.chars().filter(|c| is_part(*c)).collect();
    while host.len() > MAX.saturating_sub(suffix.len()) {
        host.pop();
    }
    format!("{host}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_identity_has_the_full_hostname() {
        let pod = "p".repeat(64);
        assert_eq!(compose(&pod, 1), format!("{pod}:1"));
        assert_eq!(check(&compose(&"ä ".repeat(255), u32::MAX)), Ok(()));
    }

    #[test]
    fn long_text_is_cut_at_a_character_boundary() {
        assert_eq!(sanitize(&"€".repeat(100)), "€".repeat(42));
        assert_eq!(sanitize(&"\u{a0}".repeat(200)), "_".repeat(128));
    }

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
