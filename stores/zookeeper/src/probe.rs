//! Creates the root, and checks everything that an acquisition needs.

use std::{
    sync::atomic::{AtomicI32, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use quorumlock::store::{Health, Result, StoreError};
use zookeeper_client::{Acl, Acls, Client, CreateMode, Error, MultiWriteResult, Stat};

use crate::{
    acl,
    clock::{EPOCH_LIMIT, Stamp},
    error::failed,
    layout::ROOT,
    session::Session,
};

const UNVERIFIED: i32 = -1;
/// About the size of a lock's entry, so that the trial write detects a full byte quota.
const TRIAL_DATA: &[u8] = &[0; 256];

pub(crate) struct Prober {
    /// The ACL version of the root at the last trial write. While it is unchanged and the client
    /// makes no calls, probes only read.
    verified: AtomicI32,
}

impl Prober {
    pub(crate) fn new() -> Self {
        Self { verified: AtomicI32::new(UNVERIFIED) }
    }

    /// Makes the next probe write.
    pub(crate) fn reset(&self) {
        self.verified.store(UNVERIFIED, Ordering::Relaxed);
    }

    pub(crate) async fn probe(&self, session: &Session, is_read_only: bool) -> Result<Health> {
        let mut verified = self.verified.swap(UNVERIFIED, Ordering::Relaxed);
        let (client, mut health) = (session.client().await?, Health::default());
        client.sync(ROOT).await.map_err(|error| failed("read", ROOT, error))?;
        let root = match client.get_data(ROOT).await {
            Ok((_, root)) => root,
            Err(Error::NoNode) => {
                check_chroot(&client).await?;
                if is_read_only {
                    return Ok(health);
                }
                verified = UNVERIFIED;
                create_root(&client, session.is_authenticated).await?
            }
            Err(error) => return Err(failed("read", ROOT, error)),
        };
        let mut latest = Stamp::of(&root);
        if !is_read_only {
            let acl = acl::of_root(&client).await?;
            if acl::is_open(&acl) {
                health.warnings.push(format!(
                    "the ACL of the znode {ROOT} lets any client change locks; use authentication"
                ));
            }
            if verified != root.aversion {
                let written = trial_write(&client, &acl).await;
                latest = written.map_err(|error| failed("write under", ROOT, error))?;
                health.time = UNIX_EPOCH.checked_add(Duration::from_millis(latest.unix_ms));
            }
        }
        let epoch = latest.checked()?.epoch();
        if epoch >= EPOCH_LIMIT / 2 {
            health.warnings.push(format!(
                "the ensemble is in epoch {epoch}, and locks stop working in epoch {EPOCH_LIMIT}"
            ));
        }
        self.verified.store(root.aversion, Ordering::Relaxed);
        Ok(health)
    }
}

/// A missing chroot is never created, because a mistyped one would give a client separate locks.
async fn check_chroot(client: &Client) -> Result<()> {
    let chroot = client.path();
    match client.check_stat("/").await {
        Ok(Some(_)) | Err(Error::NoAuth) => Ok(()),
        Ok(None) => Err(StoreError::rejected(format!(
            "the chroot {chroot} does not exist; create it, or correct the connection string"
        ))),
        Err(error) => Err(failed("read", chroot, error)),
    }
}

async fn create_root(client: &Client, is_authenticated: bool) -> Result<Stat> {
    let acl = if is_authenticated { Acls::creator_all() } else { Acls::anyone_all() };
    let created = match client.create(ROOT, &[], &CreateMode::Persistent.with_acls(acl)).await {
        Err(Error::NodeExists) => client.get_data(ROOT).await.map(|(_, root)| root),
        created => created.map(|(root, _)| root),
    };
    created.map_err(|error| failed("create", ROOT, error))
}

/// Needs a quorum and the CREATE, DELETE and WRITE permissions, and leaves no znode behind.
async fn trial_write(client: &Client, acl: &[Acl]) -> std::result::Result<Stamp, Error> {
    let (path, mut transaction) = (format!("{ROOT}/probe"), client.new_multi_writer());
    transaction.add_create(&path, TRIAL_DATA, &CreateMode::Persistent.with_acls(Acls::new(acl)))?;
    transaction.add_delete(&path, None)?;
    transaction.add_set_data(ROOT, &[], None)?;
    match transaction.commit().await?.last() {
        Some(MultiWriteResult::SetData { stat }) => Ok(Stamp::of(stat)),
        _ => Err(Error::UnexpectedError("the write returned no zxid".to_owned())),
    }
}
