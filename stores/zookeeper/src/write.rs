//! Conditional writes.
//!
//! ZooKeeper cannot make a write depend on a zxid, and a znode's own version restarts at zero when
//! the znode is recreated. Each znode therefore has a *guard*, an empty child with a random name
//! that is created and deleted with it. An update or a deletion takes two steps:
//!
//! 1. [`read_at`] reads the znode, and compares its `mzxid` with the expected version.
//! 2. [`update`] or [`delete`] commits a transaction that requires the guard and the data version
//!    from that read. The guard excludes a recreation, and the data version excludes an update.
//!
//! An update creates no znode, so a full quota of znodes does not stop renewals and releases.

use quorumlock::{
    OwnerId,
    store::{Entry, Result, StoreError},
};
use zookeeper_client::{
    Acls, Client, CreateMode, CreateOptions, Error, MultiWriteError, MultiWriteResult, MultiWriter,
};

use crate::{
    acl,
    clock::{Stamp, barrier},
    error::failed,
    layout::{self, ROOT},
    node::Node,
};

/// Deleting a guard needs a permission only on its parent, so nothing else may change it.
const GUARD: CreateOptions<'_> = CreateMode::Persistent.with_acls(Acls::anyone_read());
/// Matches every data version. A znode's own version also wraps to it after 2^32 writes.
const ANY_VERSION: i32 = -1;

type Outcome = std::result::Result<Vec<MultiWriteResult>, MultiWriteError>;

/// Returns the znode of `key` if it has this version.
pub(crate) async fn read_at(client: &Client, key: &str, version: u64) -> Result<Option<Node>> {
    let mut node = Node::read(client, key).await?;
    // Only a later version proves a conflict. Otherwise, this server may be lagging.
    if node.as_ref().is_none_or(|node| node.written.zxid < version) {
        barrier(client).await?;
        node = Node::read(client, key).await?;
    }
    Ok(node.filter(|node| node.written.zxid == version))
}

pub(crate) async fn create(client: &Client, key: &str, entry: &Entry) -> Result<Option<u64>> {
    let (path, acl) = (layout::path(key), acl::of_root(client).await?);
    let options = CreateMode::Persistent.with_acls(Acls::new(&acl));
    let attempt = async || {
        let mut transaction = client.new_multi_writer();
        transaction.add_create(&path, &[], &options)?;
        let guard = add_guard(&mut transaction, &path)?;
        // A creation within a transaction returns no zxid on some servers.
        transaction.add_set_data(&path, Node::encode(key, &guard, entry).as_bytes(), None)?;
        transaction.commit().await
    };
    let mut outcome = attempt().await;
    if fails_first_with(&outcome, &Error::NoNode) {
        let bucket = path.rsplit_once('/').map_or(ROOT, |(bucket, _)| bucket);
        match client.create(bucket, &[], &options).await {
            Ok(_) | Err(Error::NodeExists) => outcome = attempt().await,
            Err(error) => return Err(failed("create", bucket, error)),
        }
    }
    version(outcome, &Error::NodeExists, &path)
}

pub(crate) async fn update(client: &Client, node: &Node, entry: &Entry) -> Result<Option<u64>> {
    let path = layout::path(&node.key);
    let attempt = async {
        let mut transaction = client.new_multi_writer();
        let mut guard = node.guard.clone();
        if node.data_version == ANY_VERSION {
            // This version cannot be checked, so a new guard excludes the other writers.
            transaction.add_delete(&format!("{path}/{guard}"), None)?;
            guard = add_guard(&mut transaction, &path)?;
        } else {
            transaction.add_check_version(&format!("{path}/{guard}"), ANY_VERSION)?;
        }
        let data = Node::encode(&node.key, &guard, entry);
        transaction.add_set_data(&path, data.as_bytes(), Some(node.data_version))?;
        transaction.commit().await
    };
    version(attempt.await, &Error::NoNode, &path)
}

/// Sends the request before the future is polled, so that a sweep can pipeline its deletions.
pub(crate) fn delete(client: &Client, node: &Node) -> impl Future<Output = Result<bool>> {
    let (path, mut transaction) = (layout::path(&node.key), client.new_multi_writer());
    let sent = (transaction.add_delete(&format!("{path}/{}", node.guard), None))
        .and_then(|()| transaction.add_delete(&path, Some(node.data_version)))
        .map(|()| transaction.commit());
    async move {
        let outcome = async { sent?.await }.await;
        if is_conflict(&outcome, &Error::NoNode) {
            return Ok(false);
        }
        outcome.map(|_| true).map_err(|error| failed("delete", &path, error))
    }
}

fn add_guard(transaction: &mut MultiWriter<'_>, path: &str) -> std::result::Result<String, Error> {
    let guard = OwnerId::random().to_string();
    transaction.add_create(&format!("{path}/{guard}"), &[], &GUARD).map(|()| guard)
}

fn is_conflict(outcome: &Outcome, first: &Error) -> bool {
    fails_first_with(outcome, first)
        || matches!(
            outcome,
            Err(MultiWriteError::OperationFailed { source: Error::BadVersion, .. })
        )
}

fn fails_first_with(outcome: &Outcome, error: &Error) -> bool {
    matches!(outcome, Err(MultiWriteError::OperationFailed { index: 0, source }) if source == error)
}

fn version(outcome: Outcome, conflict: &Error, path: &str) -> Result<Option<u64>> {
    if is_conflict(&outcome, conflict) {
        return Ok(None);
    }
    let results = outcome.map_err(|error| failed("write", path, error))?;
    let Some(MultiWriteResult::SetData { stat }) = results.last() else {
        return Err(StoreError::unavailable(format!("writing the znode {path} returned no zxid")));
    };
    // The write has applied, so it cannot be reported as rejected.
    Stamp::of(stat).checked().map(|stamp| Some(stamp.zxid)).map_err(StoreError::unavailable)
}
