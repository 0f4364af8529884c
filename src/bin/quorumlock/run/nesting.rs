//! Keeps a run from waiting for a lock that an enclosing run holds, which would deadlock.
//!
//! 1. Each run passes a [`Claim`] to its command ([`Claimant::claim`]).
//! 2. A run that has inherited a claim on its lock reads the holders from its own servers. The claim
//!    counts only if one of them matches it ([`Claimant::enclosing_holder`]).
//! 3. A reader inside a reader makes one attempt, and any other nested run fails ([`Claimant::nesting`]).

use std::{process, time::Duration};

use quorumlock::{Holder, LockGuard, Locker};
use rustix::system::uname;
use tokio::time::sleep;

use super::{mode::Mode, wait::Wait};
use crate::{
    process::{Claim, is_ancestor},
    settings::servers::Fleet,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How many reads may fail although the nodes vote. A missing permission must not block the run.
const MAX_FAILED_READS: u32 = 3;

/// How a run relates to the runs that enclose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Nesting {
    /// No enclosing run is known to hold the lock.
    None,
    /// This run and an enclosing one are readers. A waiting writer is blocked by the enclosing one.
    ReaderInReader,
    /// This run is a writer, and an enclosing one is a reader.
    WriterInReader,
    /// An enclosing run is a writer, or the enclosing runs hold every permit.
    Excluded,
}

/// What distinguishes this process from the other holders of a lock.
#[derive(Debug)]
pub(super) struct Claimant {
    configured_identity: Option<String>,
    /// The servers and the key prefix.
    scope: String,
}

impl Claimant {
    pub(super) fn new(fleet: &Fleet) -> Self {
        Self { configured_identity: fleet.identity().map(str::to_owned), scope: fleet.scope() }
    }

    /// The default identity names this process, so it is recognized however a nested run spells the
    /// servers' URLs. A configured one may also hold a lock of the same name on other servers.
    pub(super) fn claim(&self, lock: &LockGuard) -> Claim {
        match &self.configured_identity {
            Some(identity) => Claim::new(lock.resource(), identity, Some(&self.scope)),
            None => Claim::new(lock.resource(), &default_identity(), None),
        }
    }

    pub(super) async fn nesting(
        &self,
        locker: &Locker,
        name: &str,
        mode: Mode,
        wait: Wait,
    ) -> Nesting {
        if let Mode::Permits(permits) = mode {
            // Any permit that no enclosing run holds can still become free.
            for permit in 1..=permits.max(1) {
                if self.enclosing_holder(locker, &format!("{name}#{permit}"), wait).await.is_none()
                {
                    return Nesting::None;
                }
            }
            return Nesting::Excluded;
        }

        match self.enclosing_holder(locker, name, wait).await {
            None => Nesting::None,
            Some(outer) if !outer.is_reader() => Nesting::Excluded,
            Some(_) if mode == Mode::Shared => Nesting::ReaderInReader,
            Some(_) => Nesting::WriterInReader,
        }
    }

    /// Returns the holder of `lock` that is an enclosing run. Sends no request without a claim on it.
    async fn enclosing_holder(&self, locker: &Locker, lock: &str, wait: Wait) -> Option<Holder> {
        let mut failed_reads = 0_u32;
        while !Claim::inherited(lock).is_empty() {
            let was_ready = locker.is_ready();
            let read = locker.holders_of([lock]).await;

            // An enclosing run may have ended during the read.
            let claims = Claim::inherited(lock);
            let mut holders = read.iter().flatten().map(|(_, holder)| holder);
            if let Some(outer) = holders.find(|holder| self.is_claimed(lock, holder, &claims)) {
                return Some(outer.clone());
            }

            // Without a quorum the result is not final, because a holder can still restore a lost key.
            if was_ready {
                failed_reads = failed_reads.saturating_add(1);
                if read.is_ok() || failed_reads >= MAX_FAILED_READS {
                    break;
                }
            }
            if wait.for_lock().is_zero() {
                break;
            }
            sleep(RETRY_INTERVAL.min(wait.for_lock())).await;
        }
        None
    }

    fn is_claimed(&self, lock: &str, holder: &Holder, claims: &[Claim]) -> bool {
        let scopes = [None, Some(self.scope.as_str())];
        scopes.into_iter().any(|scope| claims.contains(&Claim::new(lock, holder.identity(), scope)))
    }
}

/// Whether a holder of `lock` has the default identity of an ancestor process. This also works without
/// a claim, as under `sudo`. It is no proof, because containers can share a host name.
pub(super) async fn seems_nested(locker: &Locker, lock: &str) -> bool {
    let holders = locker.holders_of([lock]).await.unwrap_or_default();
    let own_host = host_name();
    holders
        .iter()
        .filter_map(|(_, holder)| holder.identity().rsplit_once(':'))
        .any(|(host, id)| host == own_host && id.parse().is_ok_and(is_ancestor))
}

/// The identity that the library stores if none is configured.
fn default_identity() -> String {
    format!("{}:{}", host_name(), process::id())
}

fn host_name() -> String {
    let mut host = uname().nodename().to_string_lossy().into_owned();
    host.retain(|c| !c.is_whitespace() && !c.is_control());
    host
}
