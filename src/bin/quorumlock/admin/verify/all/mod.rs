//! `quorumlock verify --all`: runs the workload and the checker of the fault search.

mod monitor;
mod cleanup;
mod report;

use std::{
    cell::{Cell, RefCell},
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    path::Path,
    slice,
    time::Duration,
};

use quorumlock::{
    Locker,
    conformance::chaos::{self, History, InProcess, Plan, Profile, Rule},
};
use tokio::{sync::Notify, time::sleep};

use self::{monitor::Monitor, report::Report};
use super::{Signals, announce, scratch_prefix, show_progress};
use crate::{
    args::Verify,
    exit::End,
    output::{
        failure::{Failure, note},
        show::write,
    },
    settings::servers::Fleet,
};

/// Bounds the memory for the history, and the time to check it.
const MAX_DURATION: Duration = Duration::from_secs(3600);
/// A client can open 17 connections to MySQL and 4 to PostgreSQL, but only one to a Redis node.
const MAX_CLIENTS_WITHOUT_REDIS: u8 = 4;

pub(super) async fn verify(fleet: &Fleet, verify: &Verify) -> Result<End, Failure> {
    if verify.duration.is_zero() || verify.duration > MAX_DURATION {
        let why = "with --all, --duration must be greater than zero and at most 1h";
        return Err(Failure::new(End::Usage, why));
    }
    if !fleet.is_redis() && verify.clients > MAX_CLIENTS_WITHOUT_REDIS {
        let why = format!(
            "with --all, --clients must be at most {MAX_CLIENTS_WITHOUT_REDIS} on this backend, to leave connections for its other users"
        );
        return Err(Failure::new(End::Usage, &why));
    }
    // The workload's clients connect lazily, so this one reports invalid settings. It also cleans up.
    let operator = fleet.connect_with(|builder| builder.ttl(verify.ttl)).await?;
    let ended = test(fleet, verify, &operator).await;
    operator.shutdown().await;
    ended
}

async fn test(fleet: &Fleet, verify: &Verify, operator: &Locker) -> Result<End, Failure> {
    let create = |path| match File::create(path) {
        Ok(file) => Ok((path, file)),
        Err(error) => Err(Failure::new(End::Usage, &unwritable(path, &error))),
    };
    let plot = verify.plot.as_deref().map(create).transpose()?;
    let builders: Result<Vec<_>, _> = (0..verify.clients).map(|_| fleet.builder()).collect();
    let builders = RefCell::new(builders?);
    let plan = plan(verify, scratch_prefix(slice::from_ref(operator)).await);
    let profile = Profile::new("quorumlock verify", operator.nodes().len(), verify.ttl);
    // A closed terminal must not leave the jobs behind.
    let mut signals = Signals::listen()?.with_hangup()?;
    let next_builder = || builders.borrow_mut().pop().unwrap_or_else(Locker::builder);
    let monitor = Monitor::new(InProcess::new(next_builder));

    announce(verify.duration);
    let (elapsed, stopped) = (Cell::default(), Notify::new());
    let stop = async {
        tokio::select! {
            never = show_progress(|| monitor.progress()) => match never {},
            () = monitor.permanent_error() => {}
            () = sleep(verify.duration) => {}
            () = signals.recv() => {}
        }
        elapsed.set(monitor.elapsed());
        stopped.notify_one();
    };
    let run = async {
        let history = chaos::run_until(profile, &monitor, &plan, stop).await;
        let is_clean = cleanup::remove_leftovers(operator, &history).await;
        (history, is_clean)
    };
    let abort = async {
        stopped.notified().await;
        let mut signals = Signals::listen()?;
        note("cleaning up; a signal now skips the cleanup and the report");
        signals.recv().await;
        Ok::<_, Failure>(())
    };
    let (history, is_clean) = tokio::select! {
        ended = Box::pin(run) => ended,
        aborted = abort => {
            aborted?;
            return Err(Failure::new(End::Interrupted, &cleanup::advice(&plan)));
        }
    };
    if !is_clean {
        note(&cleanup::advice(&plan));
    }
    conclude(verify, &history, &monitor.tally(), elapsed.get(), plot)
}

/// Checks the history, and writes the report and the plot.
fn conclude(
    verify: &Verify,
    history: &History,
    tally: &monitor::Tally,
    elapsed: Duration,
    plot: Option<(&Path, File)>,
) -> Result<End, Failure> {
    let mut findings = chaos::check(history);
    // As without `--all`, a permanent error means that the settings do not suit the servers.
    findings.retain(|finding| finding.rule != Rule::NoPermanentError);
    let report = Report { history, findings: &findings, tally, elapsed };
    let mut end = report.verdict().0;
    if let Some((path, mut file)) = plot {
        if let Err(error) = file.write_all(chaos::timeline(history, &findings).as_bytes()) {
            note(&unwritable(path, &error));
            end = if end == End::Exited(0) { End::Unwritten } else { end };
        }
    }
    match &tally.permanent_error {
        Some(error) if end != End::Exited(1) => return Err(Failure::new(End::Usage, error)),
        Some(error) => note(error),
        None => {}
    }
    write(if verify.json { report.json() } else { report.text() });
    Ok(end)
}

fn plan(verify: &Verify, prefix: String) -> Plan {
    let seed = RandomState::new().hash_one(&prefix) >> 32;
    let pause =
        (verify.ttl.div_f64(10.0)).clamp(Duration::from_millis(500), Duration::from_secs(1));
    Plan {
        ttl: verify.ttl,
        clients: verify.clients.into(),
        length: verify.duration,
        // More clients pause for longer, which limits the load and the size of the history.
        pause: pause.saturating_mul(verify.clients.div_ceil(8).into()),
        prefix: prefix + ":",
        ..Plan::with_all_recipes(seed)
    }
}

fn unwritable(path: &Path, error: &io::Error) -> String {
    format!("cannot write the plot to {}: {error}", path.display())
}
