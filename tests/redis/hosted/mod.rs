//! Hosted Redis: provider imitations, credentials, TLS and socket types, all on loopback.
//!
//! | Provider | Imitated behaviour |
//! |---|---|
//! | Amazon `ElastiCache` | An address that moves after a failover; rotating credentials |
//! | Azure Cache for Redis | `INFO` without `loading`; a TLS Cluster that announces IP addresses |
//! | Redis Cloud | `CROSSSLOT` errors; RESP2 only |
//! | Serverless services | A constant `run_id`; scripts that need a key |
//! | Valkey 9.2 | `SCRIPT LOAD` is refused while memory is full |

mod common;
mod secrets;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod addresses;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod lookups;
#[cfg(target_os = "linux")]
mod replacement;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "conformance")]
mod credentials;
mod eviction;
mod failover;
mod full_memory;
#[cfg(all(feature = "cli", target_os = "linux", target_env = "gnu"))]
mod messages;
mod mistakes;
mod passwords;
mod proxies;
mod serverless;
mod remedies;
mod sockets;
#[cfg(feature = "rustls")]
mod tls;
#[cfg(feature = "rustls")]
mod renewed_certificates;
#[cfg(all(feature = "cli", feature = "rustls", target_os = "linux"))]
mod tls_setups;
#[cfg(all(feature = "cli", target_os = "linux", target_env = "gnu"))]
mod verify;
