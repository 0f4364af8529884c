//! The data of an entry's znode: the line `v1 <guard> <TTL in ms> <key length> <holder length or ->`,
//! followed by the key, the holder and the entry's data.

use std::time::Duration;

use quorumlock::store::{Entry, Result, StoreError, Stored};
use zookeeper_client::{Client, Error, Stat};

use crate::{clock::Stamp, error::failed, layout};

pub(crate) struct Node {
    pub(crate) key: String,
    /// The name of the child that identifies this znode. See [`crate::write`].
    pub(crate) guard: String,
    /// ZooKeeper's count of the writes to this znode.
    pub(crate) data_version: i32,
    pub(crate) written: Stamp,
    entry: Entry,
}

impl Node {
    /// Reads the replica of the connected server, which can be stale.
    pub(crate) async fn read(client: &Client, key: &str) -> Result<Option<Self>> {
        let path = layout::path(key);
        match client.get_data(&path).await {
            Ok((bytes, stat)) => Self::decode(&bytes, &stat).map(Some).ok_or_else(|| {
                StoreError::rejected(format!(
                    "the znode {path} has an unknown format; upgrade this client, because a newer one may hold a lock there, or delete the znode if another program has created it"
                ))
            }),
            Err(Error::NoNode) => Ok(None),
            Err(error) => Err(failed("read", &path, error)),
        }
    }

    pub(crate) fn encode(key: &str, guard: &str, entry: &Entry) -> String {
        let (ttl, holder) = (entry.ttl.as_millis(), entry.holder.as_deref());
        let holder_len = holder.map_or_else(|| "-".to_owned(), |holder| holder.len().to_string());
        let holder = holder.unwrap_or_default();
        format!("v1 {guard} {ttl} {} {holder_len}\n{key}{holder}{}", key.len(), entry.data)
    }

    pub(crate) fn decode(bytes: &[u8], stat: &Stat) -> Option<Self> {
        let (header, body) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
        let fields: Vec<_> = header.split(' ').collect();
        let ["v1", guard, ttl, key_len, holder_len] = *fields else { return None };
        // Without its guard, an entry would conflict with every write.
        if stat.num_children != 1 {
            return None;
        }
        let (key, rest) = body.split_at_checked(key_len.parse().ok()?)?;
        let (holder, data) = if holder_len == "-" {
            (None, rest)
        } else {
            let (holder, data) = rest.split_at_checked(holder_len.parse().ok()?)?;
            (Some(holder.to_owned()), data)
        };
        let entry = Entry::new(holder, Duration::from_millis(ttl.parse().ok()?), data);
        Some(Self {
            key: key.to_owned(),
            guard: guard.to_owned(),
            data_version: stat.version,
            written: Stamp::of(stat),
            entry,
        })
    }

    pub(crate) fn is_expired(&self, now: Stamp, max_skew: Duration) -> bool {
        now.since(self.written, max_skew) >= self.entry.ttl
    }

    pub(crate) fn into_stored(self, now: Stamp, max_skew: Duration) -> Stored {
        Stored::new(self.entry, self.written.zxid, now.since(self.written, max_skew))
    }
}
