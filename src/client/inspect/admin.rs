//! Inspecting and repairing locks, completion records and servers.

use std::time::Duration;

use crate::{
    backend::interface::{HoldersByName, Pending, RecordKind},
    client::locker::{Locker, check_runtime},
    types::{
        AcquireError, Diagnosis, FailedAttempt, Holder, NodeReports, RecordCopying, check_name,
        retention::lock_of,
    },
};

impl Locker {
    /// Returns the current holder of a lock, or `None` if it has none.
    ///
    /// If [readers](Holder::is_reader) hold the lock, this is one of them, and
    /// [`holders_of`](Self::holders_of) returns all.
    ///
    /// On Redis, a holder must own the lock on a quorum of nodes, so the result can be `None`
    /// during a hand-off. Use this for monitoring only: the lock may change hands before the call
    /// returns.
    ///
    /// While a Redis node is [quarantined](crate::NodeState::Quarantined), `None` is not final: a
    /// holder whose key was lost may still reclaim it. Repeat the call after the quarantine.
    ///
    /// With [raw keys](crate::LockerBuilder::raw_lock_keys), a string that this library did not write is reported as a
    /// holder with an empty identity. If the key has no TTL, the remaining time is `Duration::MAX`.
    ///
    /// On etcd, the remaining time is rounded down to whole seconds.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] for an invalid name, or [`AcquireError::NoQuorum`] if too
    /// few nodes reply to determine the holder.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(holder) = locker.holder("nightly-report").await? {
    ///     println!("held by {}, expires in {:?}", holder.identity(), holder.remaining());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn holder(&self, name: &str) -> Result<Option<Holder>, AcquireError> {
        check_name(name)?;
        self.wait_for_startup().await?;
        self.backend
            .holder(name)
            .await
            .map_err(|error| self.failed_to("read the holder of", name, error))
    }

    /// Like [`holder`](Self::holder), but ignores readers, which neither lead nor run a job.
    pub(in crate::client) async fn writer(
        &self,
        name: &str,
    ) -> Result<Option<Holder>, AcquireError> {
        Ok(self.holder(name).await?.filter(|holder| !holder.is_reader()))
    }

    /// Returns the name and holder of every held lock, sorted by name. A lock with several
    /// [readers](Holder::is_reader) has one item for each.
    ///
    /// The result is not an atomic snapshot. On Redis, this scans the whole database and needs the `+scan` permission.
    /// Keys that were set by hand are included; without a TTL, their remaining time is `Duration::MAX`.
    /// So is a [detached](Holder::is_detached) lock that remains on only a minority of the nodes.
    ///
    /// On Redis, each listing opens its own connections, so hundreds of concurrent calls can fail. To
    /// serve requests, cache the result or use [`holder`](Self::holder).
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::NoQuorum`] if too few nodes reply, or [`AcquireError::ShutDown`] after a shutdown.
    /// With [raw keys](crate::LockerBuilder::raw_lock_keys), returns [`AcquireError::Options`]; use
    /// [`holders_with_prefix`](Self::holders_with_prefix) instead.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn holders(&self) -> Result<Vec<(String, Holder)>, AcquireError> {
        self.holders_with_prefix("").await
    }

    /// Like [`holders`](Self::holders), but only for the locks whose name starts with `prefix`.
    ///
    /// The prefix is literal text: `*`, `?` and `[` have no special meaning.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] if the prefix is longer than a name can be, or if it is empty and keys are raw.
    /// Otherwise, see [`holders`](Self::holders).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), Box<dyn std::error::Error>> {
    /// for (name, holder) in locker.holders_with_prefix("orders:").await? {
    ///     println!("{name} is held by {}", holder.identity());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn holders_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Holder)>, AcquireError> {
        if !prefix.is_empty() {
            check_name(prefix)?;
        }
        self.wait_for_startup().await?;
        let mut locks = self.backend.holders_with_prefix(prefix).await?;
        locks.retain(|(name, _)| check_name(name).is_ok());
        Ok(one_item_per_holder(locks))
    }

    /// Like [`holders`](Self::holders), but only for these locks, in the given order. Needs no `+scan` permission.
    ///
    /// On Redis, each call opens its own connections. To poll one lock, use [`holder`](Self::holder).
    ///
    /// # Errors
    ///
    /// See [`holder`](Self::holder).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::AcquireError> {
    /// for (name, holder) in locker.holders_of(["backup", "report"]).await? {
    ///     println!("{name} has {:?} waiters", holder.waiters());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn holders_of(
        &self,
        names: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Vec<(String, Holder)>, AcquireError> {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        names.iter().try_for_each(|name| check_name(name))?;
        self.wait_for_startup().await?;
        let holders = self.backend.holders(&names).await?;
        Ok(one_item_per_holder(names.into_iter().zip(holders).collect()))
    }

    /// Deletes a lock if it still belongs to the acquisition that `holder` describes. If that is a
    /// reader, the other readers keep the lock.
    ///
    /// Prefer [`revoke`](Self::revoke) unless the holder has stopped.
    /// **A running holder does not notice immediately**, so two clients can hold the lock until it
    /// does. On Redis, it notices at its next renewal, and keeps the lock if it still has a quorum
    /// of nodes. [`NodeReports::done`] is the number of nodes that confirmed the deletion.
    ///
    /// A [quarantined](crate::NodeState::Quarantined) Redis node may have lost the key, and the
    /// holder may still reclaim it there. Check [`holder`](Self::holder) after the quarantine, and
    /// repeat the call if necessary. The same applies if a node loses its data before the holder has
    /// noticed. If a node stops responding in that time, the holder may only notice at its expiry.
    ///
    /// On Redis, the call opens a new connection to each node. On etcd, it deletes the holder's key,
    /// and then revokes its lease. If the reply to the deletion is lost, the lease expires instead.
    ///
    /// A Redis key whose TTL was removed with `PERSIST` remains until it is released or deleted.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::NoQuorum`] if the deletion failed on so many nodes that the holder may still have a quorum.
    /// The call can be repeated. Failures of fewer nodes are in the reports.
    ///
    /// Returns [`AcquireError::Options`] for an invalid name, or [`AcquireError::ShutDown`] after a shutdown. With
    /// [raw keys](crate::LockerBuilder::raw_lock_keys), also returns [`AcquireError::Options`] if this library did not
    /// write the key.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, the lock may have been deleted on only some nodes.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::builder().urls("memory://").identity("pod-7").connect().await?;
    /// # let _guard = locker.acquire("backup").await?;
    /// for (name, holder) in locker.holders().await? {
    ///     if holder.identity() == "pod-7" {
    ///         locker.force_release(&name, &holder).await?;
    ///     }
    /// }
    /// # assert_eq!(locker.holder("backup").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn force_release(
        &self,
        name: &str,
        holder: &Holder,
    ) -> Result<NodeReports, AcquireError> {
        check_name(name)?;
        self.wait_for_startup().await?;
        self.backend.check_force_release(name, holder)?;

        let started = self.clock.now();
        let nodes = self.backend.force_release(name, holder).await;
        let quorum = self.backend.quorum_size();
        if nodes.failed() < quorum {
            return Ok(nodes);
        }

        self.check_open()?;
        let waited = self.clock.now().since(started);
        let attempt = FailedAttempt { quorum, nodes, attempts: 1, waited };
        Err(self.failed_to("force the release of", name, AcquireError::NoQuorum(attempt)))
    }

    /// Returns the sorted keys of all completion records. For [`once`](Self::once) and [`once_per`](Self::once_per), the
    /// key is the job's name.
    ///
    /// Like [`holders`](Self::holders), this is not meant for many concurrent calls.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::NoQuorum`] if too few nodes reply, or [`AcquireError::ShutDown`] after a shutdown.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn completions(&self) -> Result<Vec<String>, AcquireError> {
        self.wait_for_startup().await?;
        Ok(self.backend.list(RecordKind::Completion, "").await?.into_iter().collect())
    }

    /// Returns how long the servers will keep a completion record, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] for an invalid key, or [`AcquireError::NoQuorum`] if too few nodes reply.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn completion_ttl(&self, key: &str) -> Result<Option<Duration>, AcquireError> {
        check_name(key)?;
        self.wait_for_startup().await?;
        self.backend.completion_ttl(key).await
    }

    /// Deletes a completion record under its job's lock, so that the job can run again. Returns
    /// whether the record existed. [`completions`](Self::completions) lists the keys.
    ///
    /// For a scheduled job, prefer [`trigger_job`](Self::trigger_job), because a running scheduler
    /// does not return to an occurrence that it has handled.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`acquire`](Self::acquire), [`AcquireError::Options`] for an invalid
    /// key, or [`AcquireError::NoQuorum`] if the deletion is not confirmed. On Redis, every node
    /// must confirm it, because one remaining copy restores the others.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, the record may still exist. The call can be repeated.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::AcquireError> {
    /// if let Some(ttl) = locker.completion_ttl("report").await? {
    ///     println!("allowing the next run {ttl:?} early");
    ///     locker.reset_completion("report").await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reset_completion(&self, key: &str) -> Result<bool, AcquireError> {
        let guard = self.acquire(lock_of(key)).await?;
        let deleted = self.delete_completion(key).await;
        guard.release().await.ok();
        deleted
    }

    /// Deletes a completion record, so that its job can run again. Returns whether the record existed.
    ///
    /// Prefer [`reset_completion`](Self::reset_completion), which holds the job's lock.
    /// Without that lock, a concurrent [`once`](Self::once) can restore the record.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] for an invalid key, or [`AcquireError::NoQuorum`] if the deletion is not
    /// confirmed. On Redis, every node must confirm it, because one remaining copy restores the others.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, the record may still exist. The call can be repeated.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// let guard = locker.acquire("report").await?;
    /// locker.delete_completion("report").await?;
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn delete_completion(&self, key: &str) -> Result<bool, AcquireError> {
        check_name(key)?;
        self.wait_for_startup().await?;
        let deleted = self.backend.delete_completion(key).await;
        deleted.map_err(|error| self.failed_to("delete the completion record", key, error))
    }

    /// Reports whether job records have been copied to every restarted node.
    ///
    /// In a rolling restart of Redis nodes, wait for [`RecordCopying::Done`] before you restart the
    /// next node. To keep held locks, also wait for `max_ttl` plus three renewal intervals
    /// after the restarted node votes again.
    ///
    /// The call only reads the progress: any connected client may do the copying, unless it is
    /// [`inspect_only`](crate::LockerBuilder::inspect_only).
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::ShutDown`] after a shutdown. An unreachable node results in [`RecordCopying::Pending`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::AcquireError> {
    /// while locker.record_copying().await? == quorumlock::RecordCopying::Pending {
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn record_copying(&self) -> Result<RecordCopying, AcquireError> {
        self.wait_for_startup().await?;
        Ok(self.backend.record_copying().await)
    }

    /// Checks the configuration of each node, in the order of [`nodes`](Self::nodes).
    ///
    /// This needs no quorum. To diagnose servers on which [`open`](Self::open) fails, create the client with
    /// [`connect_lazy`](crate::LockerBuilder::connect_lazy).
    ///
    /// On PostgreSQL, the checks cover `fsync`, autovacuum, long-running and prepared transactions,
    /// and replication. Without `pg_read_all_stats`, the client cannot see the age of other roles'
    /// transactions, and recognizes backup tools only by their default `application_name`. It warns
    /// if `pg_stat_replication` lists too few standbys, which is normal on some hosted services.
    ///
    /// On a store, the check writes a scratch entry, unless the client is
    /// [`inspect_only`](crate::LockerBuilder::inspect_only).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn diagnose(&self) -> Vec<Diagnosis> {
        if check_runtime().is_ok() {
            return self.backend.diagnose().await;
        }

        // The caller has no runtime, so the check runs on the client's.
        let this = self.clone();
        self.background
            .spawn(async move { this.backend.diagnose().await })
            .await
            .unwrap_or_default()
    }

    /// Waits for a lazy client's first connections. Fails if the client cannot send requests.
    pub(in crate::client) fn wait_for_startup(&self) -> Pending<'_, ()> {
        Box::pin(async {
            check_runtime()?;
            self.startup.wait(&*self.backend).await;
            self.check_open()
        })
    }

    pub(super) fn check_open(&self) -> Result<(), AcquireError> {
        check_runtime()?;
        self.backend.closed().map_or(Ok(()), Err)
    }
}

fn one_item_per_holder(locks: HoldersByName) -> Vec<(String, Holder)> {
    let mut held = Vec::new();
    for (name, holders) in locks {
        held.extend(holders.into_iter().map(|holder| (name.clone(), holder)));
    }
    held
}
