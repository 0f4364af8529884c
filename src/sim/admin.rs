//! Administrative operations on a simulated server. They take effect immediately, without the simulated network.

use std::time::Duration;

use futures::{
    future::{BoxFuture, ready},
    stream::{BoxStream, try_unfold},
};
use tokio::time::sleep;

use super::{commands::Context, interpreter::eval, node::SimNode};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            protocol::{
                FleetKeys,
                admin::{Admin, Page, SCAN_START, StoredLock},
                mirror::{mirror_cursor, next_cursor},
            },
            transport::admin::{READ_LOCKS, REVOKE, WAKE, parse_lock},
        },
    },
    types::{Diagnosis, Key, NodeFailure},
};

/// The number of keys that one page of a scan examines.
const PAGE_SIZE: usize = 1_000;
/// The delay between the pages of a scan, so that a fault can interrupt it.
const PAGE_DELAY: Duration = Duration::from_millis(1);

/// The keys that one step of a scan has examined, and the server's next cursor.
struct Scanned {
    keys: Vec<String>,
    next: Option<String>,
}

impl Context<'_> {
    /// A cursor is `>` and the last key examined.
    fn scan_keys(&self, cursor: &str) -> Scanned {
        let after = cursor.strip_prefix('>');
        let all = self.master.keys(self.now).into_keys();
        let mut rest = all.filter(|key| after.is_none_or(|after| key.as_str() > after));
        let keys: Vec<_> = rest.by_ref().take(PAGE_SIZE).collect();

        let has_more = rest.next().is_some();
        let next = if has_more { keys.last().map(|key| format!(">{key}")) } else { None };
        Scanned { keys, next }
    }

    fn scan_mirror(
        &mut self,
        mirror: &Key,
        cursor: &str,
        prefix: &Key,
    ) -> Result<Scanned, NodeFailure> {
        let mut reply = self.on_mirror(&[mirror], &["scan", cursor, prefix.as_str()])?.into_iter();
        let next = reply.next();
        Ok(Scanned { keys: reply.collect(), next })
    }
}

impl SimNode {
    /// Reads one page of a scan, from the keys or the mirror, and keeps the names under `prefix`.
    fn page(&self, prefix: &Key, cursor: &str) -> Result<Page, NodeFailure> {
        self.world.with(|state| state.note(|_| format!("c{} scans n{}", self.client, self.node)));

        let mirror = self.mirroring.key();
        let Scanned { keys, next } = self.on_server(|server| {
            if server.master.denied.contains("SCAN") {
                return Err(NodeFailure::Rejected { message: "NOPERM 'scan'".to_owned() });
            }
            match mirror.zip(mirror_cursor(cursor)) {
                Some((mirror, cursor)) => server.scan_mirror(mirror, cursor, prefix),
                None => Ok(server.scan_keys(cursor)),
            }
        })??;

        let names = keys.iter().filter_map(|key| key.strip_prefix(prefix.as_str()));
        let next = next_cursor(cursor, next.as_deref().unwrap_or(SCAN_START), mirror.is_some());
        Ok(Page { names: names.map(str::to_owned).collect(), next })
    }

    fn on_server<T>(
        &self,
        operation: impl FnOnce(&mut Context<'_>) -> T,
    ) -> Result<T, NodeFailure> {
        let result = self.world.with(|state| {
            let node = state.current_master().map_or(self.node, |master| master.node);
            let is_running = state.is_up(node) && !state.is_frozen(node);
            if is_running { state.execute(node, operation) } else { None }
        });
        result.ok_or_else(|| NodeFailure::Unreachable {
            cause: "the server is down or paused".to_owned(),
        })
    }
}

impl Admin for SimNode {
    fn read_locks<'a>(
        &'a self,
        keys: &'a [[Key; 2]],
    ) -> Pending<'a, Vec<Option<StoredLock>>, NodeFailure> {
        let all: Vec<&str> =
            keys.as_flattened().iter().chain(self.mirroring.key()).map(Key::as_str).collect();
        let read = |server: &mut Context<'_>| {
            let lines = eval(server, &READ_LOCKS, &all, &[])
                .map_err(|message| NodeFailure::Rejected { message })?;
            Ok(lines.lines().map(parse_lock).collect())
        };
        Box::pin(ready(self.on_server(read).and_then(|locks| locks)))
    }

    fn pages<'a>(
        &'a self,
        prefix: &'a Key,
        cursor: String,
    ) -> BoxStream<'a, Result<Page, NodeFailure>> {
        Box::pin(try_unfold(Some(cursor), move |cursor| async move {
            let Some(cursor) = cursor else { return Ok(None) };
            if cursor != SCAN_START {
                sleep(PAGE_DELAY).await;
            }
            let page = self.page(prefix, &cursor)?;
            let next = page.next.clone();
            Ok(Some((page, next)))
        }))
    }

    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(ready(self.on_server(|server| {
            if let Some(mirror) = self.mirroring.key() {
                let arguments: Vec<_> = ["delete"].into_iter().chain(expected).collect();
                server.on_mirror(&[mirror, key], &arguments).is_ok_and(|reply| reply == ["1"])
            } else {
                let is_expected = expected.is_none()
                    || server.master.text(key, server.now).as_deref() == expected;
                is_expected && server.master.delete(key.as_str(), server.now)
            }
        })))
    }

    fn wake<'a>(&'a self, queue: &'a Key) -> BoxFuture<'a, ()> {
        self.on_server(|server| eval(server, WAKE, &[queue.as_str()], &[])).ok();
        Box::pin(ready(()))
    }

    fn revoke<'a>(
        &'a self,
        key: &'a Key,
        expected: &'a str,
        revoked: &'a str,
    ) -> Pending<'a, bool, NodeFailure> {
        let keys: Vec<_> = [key].into_iter().chain(self.mirroring.key()).map(Key::as_str).collect();
        let revoke = |server: &mut Context<'_>| {
            if self.mirroring.is_denied() {
                return Err("NOPERM the revoked lock could be evicted".to_owned());
            }
            eval(server, &REVOKE, &keys, &[expected, revoked]).map(|reply| reply == "1")
        };
        let rejected = |message| NodeFailure::Rejected { message };
        Box::pin(ready(self.on_server(revoke).and_then(|reply| reply.map_err(rejected))))
    }

    fn diagnose<'a>(&'a self, _: &'a FleetKeys) -> BoxFuture<'a, Diagnosis> {
        let address = self.name.to_string();
        Box::pin(ready(match self.on_server(|server| server.master.is_durable()) {
            Ok(is_durable) => {
                Diagnosis { address, append_only: Some(is_durable), ..Diagnosis::default() }
            }
            Err(failure) => Diagnosis::unreachable(address, &failure),
        }))
    }
}
