//! Maps a key to the path `/quorumlock/<bucket>/<label>-<hash>`.
//!
//! The hash keeps keys distinct. Its first byte selects one of 256 buckets, which keeps each list of
//! children short. The label is the start of the key, so a listing skips most other keys by name.

use sha2::{Digest, Sha256};

pub(crate) const ROOT: &str = "/quorumlock";
const LABEL_LEN: usize = 96;
const HASH_LEN: usize = 40;

pub(crate) fn path(key: &str) -> String {
    let mut hash = hex::encode(Sha256::digest(key));
    hash.truncate(HASH_LEN);
    let (bucket, rest) = hash.split_at(2);
    format!("{ROOT}/{bucket}/{}-{rest}", label(key))
}

/// Maps each byte to one character, so the label of a prefix is a prefix of the key's label.
pub(crate) fn label(key: &str) -> String {
    let is_kept = |byte: u8| byte.is_ascii_alphanumeric() || b":.#-".contains(&byte);
    let character = |byte| if is_kept(byte) { char::from(byte) } else { '_' };
    key.bytes().take(LABEL_LEN).map(character).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients that disagree on a path do not exclude each other.
    #[test]
    fn paths_are_stable() {
        assert_eq!(path("abc"), "/quorumlock/ba/abc-7816bf8f01cfea414140de5dae2223b00361a3");
        assert_eq!(label("quorumlock:/lock/é#1"), "quorumlock:_lock___#1");
        assert_eq!(label(&"x".repeat(2_048)).len(), 96);
    }
}
