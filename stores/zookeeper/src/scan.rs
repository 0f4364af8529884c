//! Lists and sweeps entries. Requests are pipelined in small batches, because renewals share the
//! session and are answered in order.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use quorumlock::store::{Result, StoreError, Stored};
use zookeeper_client::{Client, Error};

use crate::{
    clock::barrier,
    error::failed,
    layout::{self, ROOT},
    node::Node,
    write,
};

const BUCKET_BATCH: usize = 8;
const ENTRY_BATCH: usize = 128;

pub(crate) async fn list(
    client: &Client,
    prefix: &str,
    max_skew: Duration,
) -> Result<Vec<(String, Stored)>> {
    let (mut entries, mut refusal) = (Vec::new(), Ok(()));
    let Some(now) = barrier(client).await? else { return Ok(entries) };
    for buckets in buckets(client).await?.chunks(BUCKET_BATCH) {
        for paths in candidates(client, buckets, prefix, &mut refusal).await?.chunks(ENTRY_BATCH) {
            for node in read(client, paths, prefix, &mut refusal).await? {
                entries.push((node.key.clone(), node.into_stored(now, max_skew)));
            }
        }
    }
    refusal.map(|()| entries)
}

pub(crate) async fn sweep(client: &Client, prefix: &str, max_skew: Duration) -> Result<()> {
    let Some(now) = barrier(client).await? else { return Ok(()) };
    let (mut buckets, mut refusal) = (buckets(client).await?, Ok(()));
    // A random order, so that sweeps that time out do not all cover the same buckets.
    let order = RandomState::new();
    buckets.sort_by_cached_key(|bucket| order.hash_one(bucket));
    for buckets in buckets.chunks(BUCKET_BATCH) {
        for paths in candidates(client, buckets, prefix, &mut refusal).await?.chunks(ENTRY_BATCH) {
            let nodes = read(client, paths, prefix, &mut refusal).await?;
            let expired = nodes.iter().filter(|node| node.is_expired(now, max_skew));
            let deletions: Vec<_> = expired.map(|node| write::delete(client, node)).collect();
            for deleted in deletions {
                defer(deleted.await, &mut refusal)?;
            }
        }
    }
    refusal
}

/// Moves a refusal to `refusal`, so that one znode with another ACL cannot stop every sweep.
fn defer<T: Default>(result: Result<T>, refusal: &mut Result<()>) -> Result<T> {
    match result {
        Err(error @ StoreError::Rejected(_)) => {
            *refusal = Err(error);
            Ok(T::default())
        }
        result => result,
    }
}

async fn buckets(client: &Client) -> Result<Vec<String>> {
    let names = client.list_children(ROOT).await.map_err(|error| failed("list", ROOT, error))?;
    Ok(names.iter().map(|name| format!("{ROOT}/{name}")).collect())
}

/// Returns the paths whose keys may start with `prefix`.
async fn candidates(
    client: &Client,
    buckets: &[String],
    prefix: &str,
    refusal: &mut Result<()>,
) -> Result<Vec<String>> {
    let (label, mut paths) = (layout::label(prefix), Vec::new());
    let replies: Vec<_> = buckets.iter().map(|bucket| client.list_children(bucket)).collect();
    for (bucket, reply) in buckets.iter().zip(replies) {
        let names = defer(reply.await.map_err(|error| failed("list", bucket, error)), refusal)?;
        let matches = names.iter().filter(|name| name.starts_with(&label));
        paths.extend(matches.map(|name| format!("{bucket}/{name}")));
    }
    Ok(paths)
}

/// Skips znodes in an unknown format, so that one of them cannot stop every sweep.
async fn read(
    client: &Client,
    paths: &[String],
    prefix: &str,
    refusal: &mut Result<()>,
) -> Result<Vec<Node>> {
    let mut nodes = Vec::new();
    let replies: Vec<_> = paths.iter().map(|path| client.get_data(path)).collect();
    for (path, reply) in paths.iter().zip(replies) {
        match reply.await {
            Ok((bytes, stat)) => nodes.extend(Node::decode(&bytes, &stat)),
            Err(Error::NoNode) => {}
            Err(error) => defer(Err(failed("read", path, error)), refusal)?,
        }
    }
    nodes.retain(|node| node.key.starts_with(prefix));
    Ok(nodes)
}
