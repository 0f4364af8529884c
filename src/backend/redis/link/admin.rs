//! Administrative operations on a server. They bypass the driver, so they work without admission or a
//! quorum. They have their own connections, so a long scan cannot delay a renewal.
//!
//! The *mirror* is a hash from which a server restores evicted keys.

use std::{collections::BTreeSet, sync::LazyLock, time::Duration};

use futures::{
    TryFutureExt, TryStreamExt,
    future::BoxFuture,
    stream::{BoxStream, try_unfold},
};

use super::{commands::Commands, connection::RedisLink, lua::Lua, node::RedisNode, recent::Shared};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            protocol::{
                FleetKeys, SCAN_START,
                mirror::{MIRROR_PERMISSIONS, mirror_cursor, next_cursor},
                remaining_ttl,
                script::assemble,
            },
            safety::decode::mismatched_reply,
            wire::Value,
        },
    },
    types::{Diagnosis, Key, NodeFailure},
};

/// The number of locks per script call, which blocks the server while it runs.
const READ_BATCH: usize = 250;
static READ_LOCKS: LazyLock<String> = LazyLock::new(|| assemble(Lua::ReadLocks.source()));
static REVOKE: LazyLock<String> = LazyLock::new(|| assemble(Lua::Revoke.source()));

/// A lock's key on one node.
pub(crate) struct StoredLock {
    /// The value, or its digest if it is long or binary. `None` if the key is not a string.
    pub(crate) value: Option<String>,
    pub(crate) remaining: Duration,
    pub(crate) waiters: Option<usize>,
}

/// One reply to `SCAN`.
pub(crate) struct Page {
    /// The rest of each key that starts with the prefix.
    pub(crate) names: Vec<String>,
    /// Continues the scan on any connection to the same server process. `None` on the last page.
    pub(crate) next: Option<String>,
}

impl RedisNode {
    /// Returns a connection that knows whether keys are mirrored.
    async fn key_connection(&self) -> Result<(Commands, RedisLink), NodeFailure> {
        let (commands, link) = self.admin_connection().await?;
        commands.detect_mirror().await?;
        Ok((commands, link))
    }

    /// Opens a connection for writes. Fails if they would miss a mirror, which would restore the old
    /// value, or let the server evict the new one.
    async fn open_shared<'a>(&self, connection: &'a Shared) -> Result<&'a Commands, NodeFailure> {
        let opened = connection.get_or_open(self.key_connection()).await;
        let (commands, _link) = opened.as_ref().map_err(NodeFailure::clone)?;
        if self.mirroring.is_denied() {
            let message = format!(
                "NOPERM the key has a copy in the mirror; changing it requires {MIRROR_PERMISSIONS}"
            );
            return Err(NodeFailure::Rejected { message });
        }
        Ok(commands)
    }
}

impl Commands {
    /// Reads the page at `cursor`, from the keyspace or from the mirror.
    async fn scan_page(&self, prefix: &Key, cursor: &str) -> Result<Page, NodeFailure> {
        let (next, keys) = if let Some(cursor) = mirror_cursor(cursor) {
            self.scan_mirror(cursor, prefix).await?
        } else {
            // This matches a superset, which is filtered below.
            let pattern = prefix.as_str().replace(['*', '[', ']', '\\'], "?") + "*";
            let page = self.send("SCAN", &[cursor, "MATCH", &pattern, "COUNT", "1000"]).await?;
            let Some([next, Value::List(keys)]) = page.as_list() else {
                return Err(mismatched_reply());
            };
            (next.to_text().ok_or_else(mismatched_reply)?, keys.clone())
        };

        let names = keys
            .iter()
            .filter_map(Value::as_text)
            .filter_map(|key| key.strip_prefix(prefix.as_str()).map(str::to_owned))
            .collect();
        let is_mirrored = self.mirroring.key().is_some();
        Ok(Page { names, next: next_cursor(cursor, &next, is_mirrored) })
    }
}

impl RedisNode {
    /// Sets the fleet's keys, for operations that precede the first inspection.
    pub(crate) fn set_keys(&self, keys: &FleetKeys) {
        self.mirroring.set_keys(keys);
    }

    /// Closes the connections that the driver does not own.
    pub(crate) fn disconnect(&self) {
        self.recent.close();
        self.dialer.disconnect();
    }

    /// Reads each pair of a lock's key and its queue's key.
    pub(crate) fn read_locks<'a>(
        &'a self,
        keys: &'a [[Key; 2]],
    ) -> Pending<'a, Vec<Option<StoredLock>>, NodeFailure> {
        Box::pin(async move {
            let (commands, _link) = self.key_connection().await?;
            let mut locks = Vec::with_capacity(keys.len());
            for batch in keys.chunks(READ_BATCH) {
                let all = batch.as_flattened().iter().chain(self.mirroring.key());
                let count = all.clone().count().to_string();
                let args: Vec<_> =
                    [READ_LOCKS.as_str(), &count].into_iter().chain(all.map(Key::as_str)).collect();

                let reply = commands.send("EVAL", &args).await?;
                let lines = reply.as_bytes().ok_or_else(mismatched_reply)?;
                locks.extend(String::from_utf8_lossy(lines).split('\n').map(parse_lock));
            }
            if locks.len() == keys.len() { Ok(locks) } else { Err(mismatched_reply()) }
        })
    }

    /// Returns the rest of each key that starts with `prefix`.
    pub(crate) fn scan<'a>(&'a self, prefix: &'a Key) -> Pending<'a, Vec<String>, NodeFailure> {
        let names =
            self.pages(prefix, SCAN_START.to_owned()).map_ok(|page| page.names).try_concat();
        // A key can be on several pages.
        Box::pin(names.map_ok(|names| BTreeSet::from_iter(names).into_iter().collect()))
    }

    /// Scans for the keys that start with `prefix`, from `cursor` on. Ends after an error.
    pub(crate) fn pages<'a>(
        &'a self,
        prefix: &'a Key,
        cursor: String,
    ) -> BoxStream<'a, Result<Page, NodeFailure>> {
        // The state is the connection, which the first page opens, and the cursor of the next page.
        Box::pin(try_unfold((None, Some(cursor)), move |(connection, cursor)| async move {
            let Some(cursor) = cursor else { return Ok(None) };
            let (commands, link) = match connection {
                Some(connection) => connection,
                None => self.key_connection().await?,
            };

            let page = commands.scan_page(prefix, &cursor).await?;
            let state = (Some((commands, link)), page.next.clone());
            Ok(Some((page, state)))
        }))
    }

    /// Deletes a key and its copy in the mirror, unless it differs from the `expected` value or digest.
    /// Returns whether it was deleted.
    pub(crate) fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            let commands = self.open_shared(&connection).await?;
            let deleted = if let Some(mirror) = self.mirroring.key() {
                let args: Vec<_> = ["delete"].into_iter().chain(expected).collect();
                commands.on_mirror(&[mirror, key], &args).await?
            } else if let Some(value) = expected {
                commands.eval(Lua::Delete.source(), key, &[value]).await?
            } else {
                commands.send("DEL", &[key.as_str()]).await?
            };
            Ok(deleted.as_integer() == Some(1))
        })
    }

    /// Tries to make the first waiter in `queue` repeat its request.
    pub(crate) fn wake<'a>(&'a self, queue: &'a Key) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            // After a failure, the waiter finds the lock free at its next poll.
            if let Ok(commands) = self.open_shared(&connection).await {
                commands.eval(Lua::Wake.source(), queue, &[]).await.ok();
            }
        })
    }

    /// Replaces the `expected` value of a lock with `revoked`, and keeps its TTL. Returns whether the
    /// lock now has that value. If the owner of `expected` is a reader, only its entry is replaced, or
    /// removed if `revoked` is empty.
    pub(crate) fn revoke<'a>(
        &'a self,
        key: &'a Key,
        expected: &'a str,
        revoked: &'a str,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            let commands = self.open_shared(&connection).await?;
            let keys: Vec<_> = [key].into_iter().chain(self.mirroring.key()).collect();
            let reply = commands.eval_on(&REVOKE, &keys, &[expected, revoked]).await?;
            Ok(reply.as_integer() == Some(1))
        })
    }

    pub(crate) fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis> {
        Box::pin(async move { self.dialer.complete_diagnosis(self.check(keys).await) })
    }
}

/// Parses a line from `read_locks.lua`.
fn parse_lock(line: &str) -> Option<StoredLock> {
    let mut fields = line.splitn(3, ' ');
    Some(StoredLock {
        remaining: remaining_ttl(fields.next()?.parse().ok()?)?,
        waiters: fields.next()?.parse().ok(),
        value: fields.next().map(str::to_owned),
    })
}
