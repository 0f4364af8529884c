//! Reads many keys with one script.

use super::{commands::Commands, reply::escaped_text};
use crate::{
    backend::redis::{
        protocol::read_keys::{KeyRead, Values, script},
        safety::decode::mismatched_reply,
    },
    types::NodeFailure,
};

impl Commands {
    pub(super) async fn read_keys(self, read: KeyRead) -> Result<Values, NodeFailure> {
        self.detect_mirror().await?;
        let keys: Vec<_> = read.keys.iter().chain(self.mirroring.key()).collect();
        let [count, ttl] = read.arguments();
        let reply = self.eval_on(script(), &keys, &[&count, &ttl]).await?.into_array();

        let texts: Option<Vec<_>> =
            reply.iter().map(|value| value.as_bytes().map(escaped_text)).collect();
        texts.and_then(|texts| read.parse(&texts)).ok_or_else(mismatched_reply)
    }
}
