//! The fenced scripts. Each is `compare.lua`, which defines the read-only token check, followed by an entry file.
//!
//! # Invariants
//!
//! 1. A script declares every key that it touches in `KEYS`.
//! 2. It checks before it writes, because Redis does not roll back after an error.
//! 3. It writes the fence first. An error after that leaves a fence that is large enough for the value.

use std::sync::LazyLock;

const COMPARE: &str = include_str!("lua/compare.lua");

pub(super) static CLAIM: LazyLock<FencedScript> =
    LazyLock::new(|| FencedScript::of([COMPARE, include_str!("lua/claim.lua")]));
pub(super) static SET: LazyLock<FencedScript> =
    LazyLock::new(|| FencedScript::of([COMPARE, include_str!("lua/set.lua")]));
pub(super) static HSET: LazyLock<FencedScript> =
    LazyLock::new(|| FencedScript::of([COMPARE, include_str!("lua/hset.lua")]));

/// A Lua script that runs only if the fencing token is not stale. Make it once, and use it for every
/// [`Fence::run`](super::Fence::run).
///
/// The server checks the fence, raises it and runs the script in one step. An error in the script does not undo earlier
/// writes.
///
/// The script has its keys in `KEYS` and its arguments in `ARGV`, from 1 on, as if there were no fence. It can return
/// any value. It must not touch the fence, and cannot begin with a line of flags (`#!lua`).
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::redis::{Fence, FencedScript, WriteError},
///     fred::clients::Client,
/// };
///
/// async fn log(redis: &Client, token: FencingToken) -> Result<Option<u64>, WriteError> {
///     let push = FencedScript::new(
///         "local length = redis.call('RPUSH', KEYS[1], ARGV[1])
///          redis.call('PEXPIRE', KEYS[1], ARGV[2])
///          return length",
///     );
///     let (keys, args) = (["{orders:42}:events"], [&b"shipped"[..], b"60000"]);
///     let length = Fence::of("orders:42").run(redis, &push, &keys, &args, token).await?;
///     Ok(length.as_u64())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencedScript {
    text: String,
    digest: String,
}

impl FencedScript {
    /// The script `lua` behind a fence.
    #[must_use]
    pub fn new(lua: &str) -> Self {
        let (begin, end) =
            (include_str!("lua/custom_begin.lua"), include_str!("lua/custom_end.lua"));
        Self::of([COMPARE, begin, lua, end])
    }

    fn of<const N: usize>(parts: [&str; N]) -> Self {
        let text = parts.concat();
        let digest = sha1_smol::Sha1::from(&text).digest().to_string();
        Self { text, digest }
    }

    /// The whole text, for other clients of the same resource.
    ///
    /// The first of `KEYS` is the fence, the first of `ARGV` the token in decimal digits. The script returns
    /// `{1, result}`, `{0, newest}` for a stale token, or a negative number and what is wrong.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The SHA-1 of the text, by which the server calls it.
    pub(super) fn digest(&self) -> &str {
        &self.digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scripts() -> [FencedScript; 4] {
        [CLAIM.clone(), SET.clone(), HSET.clone(), FencedScript::new("return 1")]
    }

    fn code(script: &FencedScript) -> Vec<&str> {
        let lines = script.text().lines();
        lines.map(|line| line.split("--").next().unwrap_or_default()).collect()
    }

    // Field case 60: scripts that touch keys which are not in KEYS break on clusters and proxies.
    #[test]
    fn every_key_of_every_script_is_declared() {
        for script in scripts() {
            let code = code(&script).join("\n");
            assert!(!code.contains("pcall") && !code.contains(".."), "{code}");
            for call in code.split("call(").skip(1) {
                let mut args = call.split([',', ')']).map(str::trim);
                assert!(args.next().unwrap().starts_with('\''), "a computed command: {call}");
                let key: &str = args.next().unwrap();
                assert!(["KEYS[1]", "fence_key", "key"].contains(&key), "undeclared key: {call}");
            }
        }
    }

    #[test]
    fn the_fence_is_the_first_that_is_written_and_all_is_read_before() {
        for script in scripts() {
            let code = code(&script).join("\n");
            let calls = code.split("call('").skip(1);
            let (mut commands, mut wrote) = (Vec::new(), false);
            for call in calls {
                let (command, rest) = call.split_once('\'').unwrap();
                let is_read = ["TYPE", "GET"].contains(&command);
                if !is_read && !wrote {
                    let is_fence: bool = rest.starts_with(", fence_key, token)")
                        || rest.starts_with(", KEYS[1], ARGV[1])");
                    assert!(is_fence, "not the fence: {call}");
                }
                assert!(!(is_read && wrote), "{command} comes after a write");
                wrote = wrote || !is_read;
                commands.push(command);
            }
            assert!(wrote, "{commands:?}");
        }
    }

    #[test]
    fn a_comment_in_the_last_line_of_a_script_does_not_swallow_the_rest() {
        let script = FencedScript::new("return 1 -- the one");
        assert!(code(&script).contains(&"end)()"), "{}", script.text());
    }
}
