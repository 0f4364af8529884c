//! Connections, ACL permissions and master discovery.

mod acl;
mod discovery;
mod recovery;
mod replies;
