//! The script cache of a simulated server, and the commands that use it.

use std::sync::Arc;

use super::{commands::Context, interpreter::eval};
use crate::backend::redis::{protocol::script::digest, wire::Value};

const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

impl Context<'_> {
    /// Executes a command that a client has sent, which may be a script.
    pub(super) fn run(&mut self, command: &[&str]) -> Result<Value, String> {
        let (source, key_count, rest) = match *command {
            ["SCRIPT", "LOAD", source] => return Ok(self.cache(source).into()),
            ["EVAL", source, key_count, ref rest @ ..] => {
                self.cache(source);
                (Arc::from(source), key_count, rest)
            }
            ["EVALSHA", digest, key_count, ref rest @ ..] => {
                (Arc::clone(self.master.scripts.get(digest).ok_or(NO_SCRIPT)?), key_count, rest)
            }
            _ => return self.execute(command).map(Value::from),
        };

        let split = key_count.parse().ok().and_then(|count| rest.split_at_checked(count));
        let (keys, arguments) = split.ok_or("ERR invalid number of keys")?;
        eval(self, &source, keys, arguments)
    }

    /// Returns the script's digest.
    fn cache(&mut self, source: &str) -> String {
        let digest = digest(source);
        self.master.scripts.insert(digest.clone(), source.into());
        digest
    }
}
