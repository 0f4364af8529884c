//! Administrative operations on a server. They have their own connections, so a long scan cannot
//! delay a renewal.
//!
//! The *marker* is the key that records a server's admission to voting. The *mirror* is a hash from
//! which a server restores evicted keys.

use std::sync::LazyLock;

use futures::{
    future::BoxFuture,
    stream::{BoxStream, try_unfold},
};

use super::{commands::Commands, connection::RedisLink, node::RedisNode, recent::Shared};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            protocol::{
                FleetKeys,
                admin::{Admin, Page, StoredLock},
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
static READ_LOCKS: LazyLock<String> =
    LazyLock::new(|| assemble(include_str!("lua/read_locks.lua")));
static REVOKE: LazyLock<String> = LazyLock::new(|| assemble(include_str!("lua/revoke.lua")));
const WAKE: &str = include_str!("lua/wake.lua");

impl RedisNode {
    /// Returns a connection that knows whether keys are mirrored.
    async fn key_connection(&self) -> Result<(Commands, RedisLink), NodeFailure> {
        let (commands, link) = self.admin_connection().await?;
        commands.detect_mirror().await?;
        Ok((commands, link))
    }

    async fn open_shared<'a>(&self, connection: &'a Shared) -> Result<&'a Commands, NodeFailure> {
        match connection.get_or_open(self.key_connection()).await {
            Ok((commands, _link)) => Ok(commands),
            Err(failure) => Err(failure.clone()),
        }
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

impl Admin for RedisNode {
    fn set_keys(&self, keys: &FleetKeys) {
        self.mirroring.set_keys(keys);
    }

    fn disconnect(&self) {
        self.recent.close();
        self.dialer.disconnect();
    }

    fn read_locks<'a>(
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

    fn pages<'a>(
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

    /// A server that can evict restores missing keys from a hash, the mirror, so the key is deleted
    /// there too.
    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            let commands = self.open_shared(&connection).await?;
            if self.mirroring.is_denied() {
                let message = format!(
                    "NOPERM the mirror would restore the key; deleting it requires {MIRROR_PERMISSIONS}"
                );
                return Err(NodeFailure::Rejected { message });
            }

            let deleted = if let Some(mirror) = self.mirroring.key() {
                let args: Vec<_> = ["delete"].into_iter().chain(expected).collect();
                commands.on_mirror(&[mirror, key], &args).await?
            } else if let Some(value) = expected {
                commands.eval(include_str!("lua/delete.lua"), key, &[value]).await?
            } else {
                commands.send("DEL", &[key.as_str()]).await?
            };
            Ok(deleted.as_integer() == Some(1))
        })
    }

    fn wake<'a>(&'a self, queue: &'a Key) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            // After a failure, the waiter finds the lock free at its next poll.
            if let Ok(commands) = self.open_shared(&connection).await {
                commands.eval(WAKE, queue, &[]).await.ok();
            }
        })
    }

    fn revoke<'a>(
        &'a self,
        key: &'a Key,
        expected: &'a str,
        revoked: &'a str,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get(self.settings.clock.now());
            let commands = self.open_shared(&connection).await?;
            if self.mirroring.is_denied() {
                let message = format!(
                    "NOPERM the revoked lock could be evicted; protecting it requires {MIRROR_PERMISSIONS}"
                );
                return Err(NodeFailure::Rejected { message });
            }

            let keys: Vec<_> = [key].into_iter().chain(self.mirroring.key()).collect();
            let reply = commands.eval_on(&REVOKE, &keys, &[expected, revoked]).await?;
            Ok(reply.as_integer() == Some(1))
        })
    }

    fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis> {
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
