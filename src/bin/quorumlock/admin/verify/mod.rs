//! `quorumlock verify`: checks a deployment under the faults that its operator causes.
//!
//! 1. The [`workload`] contends for locks, while the [`observer`] watches the nodes. Both record
//!    [`observations`]. With `--all`, the workload of the fault search runs beside them.
//! 2. The [`verdict`] is a pure function of those observations, and [`report`] formats it.

mod probes;
mod nodes;
mod losses;
mod observations;
mod verdict;
mod diagnosis;
mod report;
mod observer;
mod workload;
mod plain;
mod all;

use std::time::Duration;

use futures::future::select_all;
use quorumlock::{AcquireError, Locker, OptionsError, OwnerId, RawKeyError};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::sleep,
};

use self::{observations::Observations, observer::Observer, verdict::Verdict};
use crate::{
    args::Verify,
    exit::End,
    output::failure::{Failure, note},
    process::not_ignored,
    settings::servers::Fleet,
};

pub(crate) async fn verify(fleet: &Fleet, mut verify: Verify) -> Result<End, Failure> {
    verify.ttl = fleet.ttl(verify.requested_ttl);
    if verify.all { all::verify(fleet, &verify).await } else { plain::verify(fleet, &verify).await }
}

/// SIGINT and SIGTERM, which end the test early.
struct Signals(Vec<Signal>);

impl Signals {
    fn listen() -> Result<Self, Failure> {
        Self(Vec::new()).with(SignalKind::interrupt())?.with(SignalKind::terminate())
    }

    /// Adds SIGHUP, unless it is ignored.
    fn with_hangup(self) -> Result<Self, Failure> {
        let is_ignored = not_ignored([rustix::process::Signal::HUP]).next().is_none();
        if is_ignored { Ok(self) } else { self.with(SignalKind::hangup()) }
    }

    fn with(mut self, kind: SignalKind) -> Result<Self, Failure> {
        self.0.push(signal(kind).map_err(|error| Failure::new(End::Usage, &error))?);
        Ok(self)
    }

    async fn recv(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

fn announce(duration: Duration) {
    note(&format!("testing for {duration:?}; restart the servers or trigger a failover now"));
    note("let the test run for three TTLs after your last fault");
}

/// Runs `workload` and observes the nodes of `client`, until `duration` has passed, a signal arrives
/// or the workload ends.
async fn run_observed(
    workload: impl Future<Output = ()>,
    observer: &Observer,
    client: &Locker,
    duration: Duration,
    signals: &mut Signals,
) {
    tokio::select! {
        // The observer is polled first, so that it records a stall that outlasts the test.
        biased;
        () = observer.run(client) => {}
        () = sleep(duration) => {}
        () = signals.recv() => {}
        () = workload => {}
    }
}

/// Returns a unique prefix for lock names. Raw keys in a Cluster also need the key prefix's hash tag.
async fn scratch_prefix(client: &Locker) -> String {
    let name = format!("quorumlock:verify-{}", OwnerId::random());
    match client.holder(&name).await {
        Err(AcquireError::Options(OptionsError::RawKey(RawKeyError::OtherSlot {
            prefix, ..
        }))) => prefix + &name,
        _ => name,
    }
}

/// A permanent error means that the settings do not suit the servers. A violation takes precedence.
fn check_permanent_error(seen: &Observations, verdict: &Verdict) -> Result<(), Failure> {
    let Some(error) = &seen.permanent_error else { return Ok(()) };
    if verdict.violations.is_empty() {
        return Err(Failure::new(End::Usage, error));
    }
    note(error);
    Ok(())
}
