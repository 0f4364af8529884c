//! ZooKeeper does not inherit ACLs, so buckets and entries copy the ACL of the root. A client then has
//! the same permissions on every entry, whichever client created it.

use quorumlock::store::{Result, StoreError};
use zookeeper_client::{Acl, Client, Permission};

use crate::{error::failed, layout::ROOT};

pub(crate) async fn of_root(client: &Client) -> Result<Vec<Acl>> {
    let (acl, _) = client.get_acl(ROOT).await.map_err(|error| failed("read", ROOT, error))?;
    // Without the ADMIN permission, the server replaces each password hash with `x`. A copy of that
    // ACL would lock out every user.
    if acl.iter().any(|entry| entry.scheme() == "digest" && entry.id().ends_with(":x")) {
        return Err(StoreError::rejected(format!(
            "cannot copy the ACL of the znode {ROOT}: the ADMIN permission is missing; check the \
             credentials and the ACL"
        )));
    }
    Ok(acl)
}

pub(crate) fn is_open(acl: &[Acl]) -> bool {
    acl.iter().any(|entry| entry.scheme() == "world" && entry.permission() != Permission::READ)
}
