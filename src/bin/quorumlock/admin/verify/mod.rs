//! `quorumlock verify`: checks a deployment under the faults that its operator causes.

mod report;
mod workload;
mod all;

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    time::Duration,
};

use futures::future::{join_all, select_all, try_join_all};
use quorumlock::{AcquireError, Locker, LockerBuilder, OptionsError, OwnerId, RawKeyError};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{MissedTickBehavior, interval, sleep},
};

use self::workload::Workload;
use crate::{
    args::Verify,
    exit::End,
    output::{
        failure::{Failure, note},
        show::write,
    },
    process::not_ignored,
    settings::servers::Fleet,
};

/// Bounds the memory for latency samples.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn verify(fleet: &Fleet, verify: Verify) -> Result<End, Failure> {
    if verify.all {
        return all::verify(fleet, &verify).await;
    }
    if verify.duration.is_zero() || verify.duration > MAX_DURATION {
        return Err(Failure::new(
            End::Usage,
            "--duration must be greater than zero and at most 1d",
        ));
    }
    let options = |builder: LockerBuilder| builder.ttl(verify.ttl);
    let clients = try_join_all((0..verify.clients).map(|_| fleet.connect_with(options))).await?;
    let mut signals = Signals::listen()?;

    let workload = Workload::new(scratch_prefix(&clients).await);
    let runs =
        clients.iter().enumerate().map(|(index, client)| Box::pin(workload.run(index, client)));
    announce(verify.duration);
    let progress = || workload.report.borrow().progress(workload.started.elapsed());
    let error = tokio::select! {
        (error, ..) = select_all(runs) => Some(error),
        never = show_progress(progress) => match never {},
        () = sleep(verify.duration) => None,
        () = signals.recv() => None,
    };
    let elapsed = workload.started.elapsed();
    join_all(clients.iter().map(Locker::shutdown)).await;
    if let Some(error) = error {
        return Err(Failure::new(End::Usage, &error));
    }
    let mut report = workload.report.into_inner();
    write(report.render(elapsed, verify.json));
    Ok(report.verdict(elapsed).0)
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
}

/// Returns a unique prefix for lock names. Raw keys in a Cluster also need the key prefix's hash tag.
async fn scratch_prefix(clients: &[Locker]) -> String {
    let name = format!("quorumlock:verify-{}", OwnerId::random());
    let Some(client) = clients.first() else { return name };
    match client.holder(&name).await {
        Err(AcquireError::Options(OptionsError::RawKey(RawKeyError::OtherSlot {
            prefix, ..
        }))) => prefix + &name,
        _ => name,
    }
}

async fn show_progress(line: impl Fn() -> String) -> Infallible {
    let seconds: u64 = if io::stderr().is_terminal() { 1 } else { 5 };
    let mut ticks = interval(Duration::from_secs(seconds));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks.reset();
    loop {
        ticks.tick().await;
        note(&line());
    }
}
