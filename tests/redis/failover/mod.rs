//! Failovers, address changes and slot migrations on real Sentinel and Cluster deployments.
//!
//! Test bodies block while they control servers. They use the multi-threaded runtime so that the
//! clients' background tasks keep running.

mod client;
mod load;
mod acl;
mod address_reuse;
mod sentinel;
mod cluster;
mod data_loss;
mod migration;
mod sharding;
mod fence;
