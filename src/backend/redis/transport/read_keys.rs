//! Reads many keys with one script.

use fred::types::Value;

use super::{commands::Commands, reply::mismatched_reply};
use crate::{
    backend::redis::protocol::read_keys::{KeyRead, Values, script},
    types::NodeFailure,
};

impl Commands {
    pub(super) async fn read_keys(self, read: KeyRead) -> Result<Values, NodeFailure> {
        self.detect_mirror().await?;
        let keys: Vec<_> = read.keys.iter().chain(self.mirroring.key()).collect();
        let [count, ttl] = read.arguments();
        let reply = self.eval_on(script(), &keys, &[&count, &ttl]).await?.into_array();
        let texts: Option<Vec<_>> = reply.iter().map(text).collect();
        texts.and_then(|texts| read.parse(&texts)).ok_or_else(mismatched_reply)
    }
}

/// Escapes binary values as [`Commands::holder`] does, so that both report the same owner.
fn text(value: &Value) -> Option<String> {
    let bytes = value.as_bytes()?;
    Some(String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| bytes.escape_ascii().to_string()))
}
