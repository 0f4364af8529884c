//! Sends individual commands on a data connection.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use tokio::time::timeout;

use super::forbidden::Forbidden;
use crate::{
    backend::redis::{
        protocol::mirror::Mirroring,
        wire::{Command, Connection, Value, failure::is_transient},
    },
    runtime::RandomSource,
    types::{Key, NodeFailure, NodeName},
};

/// Sends commands on one connection.
#[derive(Clone, Debug)]
pub(crate) struct Commands {
    pub(super) node: NodeName,
    pub(super) connection: Arc<dyn Connection>,
    /// The limit for each command.
    pub(super) timeout: Option<Duration>,
    pub(super) forbidden: Arc<Forbidden>,
    pub(super) loaded: Arc<Loaded>,
    pub(super) mirroring: Arc<Mirroring>,
    pub(super) random: RandomSource,
}

/// Which scripts a connection has loaded.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    pub(super) locks: AtomicBool,
    pub(super) reads: AtomicBool,
}

impl Commands {
    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    pub(crate) async fn send(
        &self,
        command: &'static str,
        args: &[&str],
    ) -> Result<Value, NodeFailure> {
        let reply = self.connection.send(Command::new(command, args));
        let Some(after) = self.timeout else { return reply.await };
        timeout(after, reply).await.unwrap_or(Err(NodeFailure::Timeout { after }))
    }

    /// Sends an optional command. Returns `None` if the server refuses it, or did so recently.
    ///
    /// `command` includes the subcommand, if any, because each has its own ACL permission.
    pub(super) async fn send_optional(
        &self,
        command: &'static str,
        args: &[&str],
    ) -> Result<Option<Value>, NodeFailure> {
        if self.forbidden.has(command) {
            return Ok(None);
        }

        let mut words = command.split(' ');
        let name = words.next().unwrap_or(command);
        let mut all_args: Vec<&str> = words.collect();
        all_args.extend(args);

        match self.send(name, &all_args).await {
            Err(NodeFailure::Rejected { message }) if !is_transient(&message) => {
                let should_warn = self.forbidden.insert(command);
                if should_warn {
                    tracing::warn!(
                        command,
                        error = message,
                        "optional command refused; see docs/backends/redis.md for the effect"
                    );
                }
                Ok(None)
            }
            answered => answered.map(Some),
        }
    }

    pub(crate) async fn get(&self, key: &Key) -> Result<Option<String>, NodeFailure> {
        let value = self.send("GET", &[key.as_str()]).await?;
        if value == Value::Nil {
            return Ok(None);
        }
        Ok(Some(value.to_text().unwrap_or_default()))
    }
}
