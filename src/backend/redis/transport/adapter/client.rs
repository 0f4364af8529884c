//! Sends commands through a fred client.

use std::time::Duration;

use fred::{
    clients::WithOptions,
    interfaces::{ClientLike, PubsubInterface},
    types::{CustomCommand, RespVersion, Value as FredValue, config::Options},
};
use futures::future::BoxFuture;

use super::errors::failed_call;
use crate::{
    backend::redis::wire::{Command, Connection, Reply, Value},
    types::NodeFailure,
};

#[derive(Clone, Debug)]
pub(crate) struct Client(pub(super) fred::clients::Client);

impl Client {
    /// Returns fred's client, set up to send each command once and without a timeout.
    pub(crate) fn unbounded(&self) -> WithOptions<fred::clients::Client> {
        self.0.with_options(&Options {
            // fred treats zero as no timeout.
            timeout: Some(Duration::ZERO),
            max_attempts: Some(1),
            fail_fast: true,
            ..Options::default()
        })
    }

    pub(crate) fn request(&self, command: &'static str, args: &[&str]) -> Reply {
        self.send(Command::new(command, args))
    }

    pub(crate) fn username(&self) -> Option<String> {
        self.0.client_config().username
    }

    pub(crate) fn host(&self) -> String {
        let server = self.0.client_config().server.hosts().pop();
        server.map_or_default(|server| server.host.to_string())
    }
}

// fred's futures take several kilobytes each, and are compiled again for each module that awaits
// them. They therefore leave this one only in a box.
impl Connection for Client {
    /// Scripts are custom commands too, because fred ignores options on `eval` and `evalsha`.
    fn send(&self, command: Command) -> Reply {
        let client = self.unbounded();
        let name = CustomCommand::new_static(command.name, None::<u16>, false);
        let args = command.arguments.into_vec();
        // Allocating first lets the compiler build the future in place, instead of copying it.
        Box::into_pin(Box::write(Box::new_uninit(), async move {
            client.custom(name, args).await.map(convert).map_err(|error| failed_call(&error))
        }))
    }

    fn has_pushes(&self) -> bool {
        self.0.protocol_version() == RespVersion::RESP3
    }

    fn subscribe(&self, channel: &str) -> BoxFuture<'_, Result<(), NodeFailure>> {
        let sent = self.0.subscribe(channel.to_owned());
        Box::pin(async { sent.await.map_err(|error| failed_call(&error)) })
    }
}

pub(super) fn convert(value: FredValue) -> Value {
    match value {
        FredValue::Null => Value::Nil,
        FredValue::Integer(number) => Value::Integer(number),
        FredValue::Boolean(is_true) => Value::Integer(is_true.into()),
        FredValue::String(text) => Value::Bytes(text.into_inner()),
        FredValue::Bytes(bytes) => Value::Bytes(bytes),
        FredValue::Double(_) | FredValue::Queued => value.into_string().unwrap_or_default().into(),
        FredValue::Array(_) | FredValue::Map(_) => {
            Value::List(value.into_array().into_iter().map(convert).collect())
        }
    }
}
