//! Classifies the errors of the ZooKeeper client.

use quorumlock::store::StoreError;
use zookeeper_client::Error;

use crate::layout::ROOT;

/// Only a refusal by the server proves that a request had no effect.
pub(crate) fn failed(action: &str, path: &str, error: impl Into<Error>) -> StoreError {
    let what = format!("cannot {action} the znode {path}");
    match error.into() {
        Error::NoAuth => StoreError::rejected(format!(
            "{what}: an ACL permission is missing; check the credentials and the ACL, and change \
             the ACL of {ROOT} only with `setAcl -R`"
        )),
        Error::QuotaExceeded => StoreError::unwritable(format!("{what}: its quota is exceeded")),
        error => StoreError::unavailable(format!("{what}: {error}")),
    }
}
