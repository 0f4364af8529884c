//! Chooses the key prefix. A wrong one silently gives a lock two holders, so doubtful input is refused.

use std::env::VarError;

pub(super) const VARIABLE: &str = "QUORUMLOCK_KEY_PREFIX";
/// An empty prefix usually comes from an unset variable, so the default would miss the other programs' locks.
const SHARED_PREFIX: &str = "set it to the prefix of the other programs that share the locks, which is \"quorumlock:\" by default";

/// Returns the prefix from `--key-prefix`, or else the one on which the variable and the file agree.
pub(super) fn choose(
    option: Option<String>,
    variable: Result<String, VarError>,
    from_file: Option<String>,
) -> Result<Option<String>, String> {
    match option {
        Some(prefix) if prefix.is_empty() => {
            return Err(format!("--key-prefix is empty; {SHARED_PREFIX}"));
        }
        Some(prefix) => return Ok(Some(prefix)),
        None => {}
    }

    let prefix = match variable {
        Ok(prefix) => prefix,
        Err(VarError::NotPresent) => return Ok(from_file),
        Err(VarError::NotUnicode(_)) => return Err(format!("{VARIABLE} must be UTF-8 text")),
    };
    if prefix.is_empty() {
        return Err(format!("{VARIABLE} is empty; {SHARED_PREFIX}"));
    }
    match from_file {
        Some(other) if other != prefix => Err(format!(
            "{VARIABLE} is {prefix:?}, but key_prefix in the config file is {other:?}; remove the wrong one"
        )),
        Some(_) | None => Ok(Some(prefix)),
    }
}
