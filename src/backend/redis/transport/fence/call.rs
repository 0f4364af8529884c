//! One run of a fenced script, and how its reply shows whether the script has started.
#![allow(unnameable_types, reason = "these types seal `FenceClient`")]

use fred::{
    error::Error,
    interfaces::ClientLike,
    types::{ClusterHash, CustomCommand, Resp3Frame, Value},
};
use futures::{FutureExt, future::BoxFuture};

use crate::types::ErrorCode;

/// Runs a call on the server that stores its keys.
pub trait Evaluate: Sync {
    fn evaluate<'a>(&'a self, call: &'a Call<'a>) -> BoxFuture<'a, Result<Value, Error>>;
}

#[derive(Debug)]
pub struct Call<'a> {
    pub(crate) script: &'a str,
    pub(crate) digest: &'a str,
    /// The Cluster slot of the keys.
    pub(crate) slot: u16,
    /// The number of keys, the keys, and the script's arguments.
    pub(crate) args: Vec<Value>,
}

pub(crate) enum Reply {
    Value(Value),
    /// An error from inside the script, which may have written before it failed.
    Failed(Error),
    /// Any other error. A redirection or `NOSCRIPT` here proves that the script did not start, because
    /// `custom_end.lua` keeps a script from returning one.
    Refused(Error),
}

impl Call<'_> {
    /// Sends the script's digest, and its text only if the server has not cached it. Fails if no
    /// reply arrives.
    pub(crate) async fn send(&self, client: &impl ClientLike) -> Result<Reply, Error> {
        match self.send_as(client, "EVALSHA", self.digest).await? {
            Reply::Refused(error)
                if ErrorCode::of(error.details()) == Some(ErrorCode::NoScript) =>
            {
                self.send_as(client, "EVAL", self.script).await
            }
            reply @ (Reply::Value(_) | Reply::Failed(_) | Reply::Refused(_)) => Ok(reply),
        }
    }

    /// fred ignores options on `eval` and `evalsha`, and routes a custom command only by an explicit slot.
    async fn send_as(
        &self,
        client: &impl ClientLike,
        command: &'static str,
        script: &str,
    ) -> Result<Reply, Error> {
        let command = CustomCommand::new_static(command, ClusterHash::Custom(self.slot), false);
        let mut args = vec![Value::from(script)];
        args.extend_from_slice(&self.args);
        client.custom_raw(command, args).boxed().await.map(Reply::of)
    }
}

impl Reply {
    fn of(frame: Resp3Frame) -> Self {
        // fred also converts a result that contains an error into that error.
        let is_error_reply =
            matches!(frame, Resp3Frame::SimpleError { .. } | Resp3Frame::BlobError { .. });

        match Value::try_from(frame) {
            Ok(value) => Self::Value(value),
            Err(error) if is_error_reply && !is_raised(error.details()) => Self::Refused(error),
            Err(error) => Self::Failed(error),
        }
    }

    pub(crate) fn into_result(self) -> Result<Value, Error> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Failed(error) | Self::Refused(error) => Err(error),
        }
    }
}

/// Whether a script has raised the error. The server then adds the script's name, as in
/// `… script: 0a1b, on @user_script:7.`. Before Redis 7, such errors start with `ERR`.
fn is_raised(error: &str) -> bool {
    error.contains(" script: ")
}
