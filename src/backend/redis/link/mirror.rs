//! Accesses keys through the [`mirror`](crate::backend::redis::protocol::mirror) of a server that can evict them.

use std::time::Duration;

use super::commands::Commands;
use crate::{
    backend::redis::{
        protocol::{FleetKeys, Inspection, SCAN_START, remaining_ttl, script::MIRROR_COMMANDS},
        safety::decode::mismatched_reply,
        wire::Value,
    },
    types::{Key, NodeFailure},
};

impl Commands {
    /// Runs a command of `mirror_commands.lua`. The first key is the mirror.
    pub(super) async fn on_mirror(
        &self,
        keys: &[&Key],
        args: &[&str],
    ) -> Result<Value, NodeFailure> {
        self.eval_on(&MIRROR_COMMANDS, keys, args).await
    }

    /// Completes an inspection that has read the marker, and decides whether later requests use the mirror.
    pub(super) async fn inspect_mirror(
        &self,
        info: &mut Inspection,
        keys: &FleetKeys,
    ) -> Result<(), NodeFailure> {
        let new_id = (!keys.is_read_only).then(|| format!("{:032x}", self.random.bits()));
        self.read_mirror(info, keys, new_id.as_deref()).await?;
        self.mirroring.update(keys, info);
        Ok(())
    }

    /// Finds out whether to use the mirror, if no inspection has done so yet. Writes nothing.
    pub(super) async fn detect_mirror(&self) -> Result<(), NodeFailure> {
        let Some(keys) = self.mirroring.uninspected() else { return Ok(()) };
        let (mut info, marker) = futures::try_join!(self.info(None), self.get(&keys.marker))?;
        info.marker = marker;
        self.read_mirror(&mut info, keys, None).await?;
        self.mirroring.assume(keys, &info);
        Ok(())
    }

    async fn read_mirror(
        &self,
        info: &mut Inspection,
        keys: &FleetKeys,
        new_id: Option<&str>,
    ) -> Result<(), NodeFailure> {
        if !info.needs_mirror(keys) {
            return Ok(());
        }
        let reply = self.on_mirror(&[&keys.mirror], &info.mirror_inspection(new_id)).await?;
        reply.as_text().and_then(|reply| info.note_mirror(&reply)).ok_or_else(mismatched_reply)
    }

    /// Returns a key's value and remaining TTL, even if it has been evicted.
    pub(super) async fn read_mirrored(
        &self,
        mirror: &Key,
        key: &Key,
    ) -> Result<Option<(String, Duration)>, NodeFailure> {
        let command = if self.mirroring.adopts(key) { "adopt" } else { "read" };
        let reply = self.on_mirror(&[mirror, key], &[command]).await?;
        let Some([pttl, value]) = reply.as_list() else { return Err(mismatched_reply()) };
        let pttl = pttl.as_integer().ok_or_else(mismatched_reply)?;
        let value = value.as_bytes().ok_or_else(mismatched_reply)?;
        Ok(remaining_ttl(pttl).map(|left| (String::from_utf8_lossy(value).into_owned(), left)))
    }

    /// Returns the next cursor, and one page of the mirrored keys that start with `prefix`.
    pub(super) async fn scan_mirror(
        &self,
        cursor: &str,
        prefix: &Key,
    ) -> Result<(String, Vec<Value>), NodeFailure> {
        // The mirror can have been abandoned since the cursor was stored.
        let Some(mirror) = self.mirroring.key() else {
            return Ok((SCAN_START.to_owned(), Vec::new()));
        };
        let reply = self.on_mirror(&[mirror], &["scan", cursor, prefix.as_str()]).await?;
        let Some([next, keys @ ..]) = reply.as_list() else { return Err(mismatched_reply()) };
        Ok((next.to_text().ok_or_else(mismatched_reply)?, keys.to_vec()))
    }
}
