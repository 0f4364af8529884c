//! Runs scripts, and keeps them in the server's cache.
//!
//! `SCRIPT LOAD` is preferred to `EVAL`, because newer servers evict the scripts that `EVAL` has
//! cached. Valkey 9.2 refuses `SCRIPT LOAD` while its memory is full, but holders must still renew
//! and release their locks. Only that refusal leads to `EVAL`.

use std::sync::atomic::Ordering;

use super::{commands::Commands, write_refusal::is_out_of_memory};
use crate::{
    backend::redis::{
        protocol::script::{digest, lock_script},
        wire::Value,
    },
    types::{Key, NodeFailure},
};

impl Commands {
    /// Runs a script, and loads it if the server has not cached it. Proxies need a key even if the
    /// script uses none.
    ///
    /// Never pass the lock script, because its absence is what reveals a restart.
    pub(super) async fn eval(
        &self,
        text: &str,
        key: &Key,
        args: &[&str],
    ) -> Result<Value, NodeFailure> {
        self.eval_on(text, &[key], args).await
    }

    /// Runs the script `text` by its digest, and loads it if the server has not cached it.
    pub(super) async fn eval_on(
        &self,
        text: &str,
        keys: &[&Key],
        args: &[&str],
    ) -> Result<Value, NodeFailure> {
        let count = keys.len().to_string();
        let mut parameters = vec![count.as_str()];
        parameters.extend(keys.iter().map(|key| key.as_str()));
        parameters.extend(args);

        let digest = digest(text);
        let by_digest = [&[digest.as_str()], &*parameters].concat();
        match self.send("EVALSHA", &by_digest).await {
            Err(NodeFailure::NoScript) => {}
            reply => return reply,
        }

        tracing::trace!(node = %self.node, %digest, "loading a script that is not cached");
        match self.script_load(text).await {
            Ok(()) => self.send("EVALSHA", &by_digest).await,
            Err(refusal) if is_out_of_memory(&refusal) => {
                self.send("EVAL", &[&[text], &*parameters].concat()).await
            }
            Err(failure) => Err(failure),
        }
    }

    /// Caches the lock script. The caller must have checked the server's `run_id`.
    pub(super) async fn load_lock_script(&self, run_id: &str) -> Result<(), NodeFailure> {
        self.load(&lock_script(run_id)).await?;

        let is_reload = self.loaded.locks.swap(true, Ordering::Relaxed);
        if is_reload {
            tracing::debug!(node = %self.node, "reloaded the lock script");
        }
        Ok(())
    }

    /// Caches a script, which must write nothing if it runs without keys.
    ///
    /// Only an inspection that has checked the server's `run_id` may pass the lock script.
    pub(super) async fn load(&self, text: &str) -> Result<(), NodeFailure> {
        let refusal = match self.script_load(text).await {
            Err(refusal) if is_out_of_memory(&refusal) => refusal,
            result => return result,
        };

        // Most scripts fail without keys, so only a second call shows whether `EVAL` was accepted.
        self.run_without_keys("EVAL", text).await?;
        match self.run_without_keys("EVALSHA", &digest(text)).await {
            Err(NodeFailure::NoScript) => Err(refusal),
            result => result,
        }
    }

    pub(super) async fn script_load(&self, text: &str) -> Result<(), NodeFailure> {
        self.send("SCRIPT", &["LOAD", text]).await.map(drop)
    }

    /// Ignores the script's result or error.
    async fn run_without_keys(
        &self,
        command: &'static str,
        script: &str,
    ) -> Result<(), NodeFailure> {
        match self.send(command, &[script, "0"]).await {
            Ok(_) | Err(NodeFailure::Rejected { .. }) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}
