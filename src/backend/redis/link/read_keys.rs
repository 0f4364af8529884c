//! Reads many keys with one script.

use std::sync::atomic::Ordering;

use super::commands::Commands;
use crate::{
    backend::redis::{
        protocol::read_keys::{KeyRead, Values, script},
        safety::decode::mismatched_reply,
        wire::Value,
    },
    types::{Key, NodeFailure},
};

impl Commands {
    pub(super) async fn read_keys(self, read: KeyRead) -> Result<Values, NodeFailure> {
        self.detect_mirror().await?;
        let keys: Vec<_> = read.keys.iter().chain(self.mirroring.key()).collect();
        let [count, ttl] = read.arguments();
        let arguments = [count.as_str(), ttl.as_str()];

        // These are sent in order, and share one round trip.
        let ((), reply, adopted) = futures::join!(
            self.preload_reads(),
            self.eval_on(script(), &keys, &arguments),
            self.adopt_records(&read.keys),
        );
        let reply = adopted.and(reply)?;

        let values = reply.as_list().ok_or_else(mismatched_reply)?;
        let texts: Option<Vec<_>> = values.iter().map(Value::to_escaped_text).collect();
        texts.and_then(|texts| read.parse(&texts)).ok_or_else(mismatched_reply)
    }

    /// Saves a connection's first read the two round trips after a `NOSCRIPT`.
    async fn preload_reads(&self) {
        if !self.loaded.reads.swap(true, Ordering::Relaxed) {
            // If this fails, the read itself tries again.
            self.script_load(script()).await.ok();
        }
    }

    /// Mirrors the records that are older than the mirror, as a read of a single key does.
    async fn adopt_records(&self, keys: &[Key]) -> Result<(), NodeFailure> {
        let Some(mirror) = self.mirroring.key() else { return Ok(()) };
        let mut records: Vec<_> = keys.iter().filter(|key| self.mirroring.adopts(key)).collect();
        if records.is_empty() {
            return Ok(());
        }
        records.insert(0, mirror);
        self.on_mirror(&records, &["adopt_all"]).await.map(drop)
    }
}
