//! `quorumlock verify --all`: runs the workload and the checker of the fault search.
//!
//! Both come from the library's [`chaos`] module. Its clients run *recipes*, each of which exercises
//! one feature, such as semaphores or jobs. They log their events in a *history*, which the checker
//! then searches for violations. The *plot* is an optional timeline of that history.

mod monitor;
mod cleanup;
mod faults;
mod findings;

use std::{
    cell::{Cell, RefCell},
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    path::Path,
    rc::Rc,
    slice,
    time::Duration,
};

use quorumlock::{
    Locker,
    conformance::chaos::{self, History, InProcess, Plan, Profile},
};
use tokio::sync::Notify;

use self::{faults::with_observed_faults, findings::Findings, monitor::Monitor};
use super::{
    Signals, announce, check_permanent_error,
    losses::MAX_OBSERVATION_DELAY,
    observations::Observations,
    observer::Observer,
    report::Report,
    run_observed, scratch_prefix,
    verdict::Verdict,
    workload::{Pace, Workload},
};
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
const MAX_DURATION: Duration = Duration::from_hours(1);
/// A client can open 17 connections to MySQL and 4 to PostgreSQL, but only one to a Redis node.
const MAX_CLIENTS_WITHOUT_REDIS: u8 = 4;

/// The plain workload only has to compare connected clients with new ones.
const PACE: Pace = Pace { poll: Duration::from_secs(1), turn: Duration::from_secs(2) };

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

/// Runs two workloads concurrently until `--duration` has passed or a signal arrives, then cleans
/// up and reports.
///
/// `chaos::run_until` exercises the recipes and records a history for the checker. `Workload`
/// contends for plain locks, as it does without `--all`. `admin_client` is connected, and
/// joins the plain workload, observes the nodes and cleans up.
async fn test(fleet: &Fleet, verify: &Verify, admin_client: &Locker) -> Result<End, Failure> {
    // 1. Report a bad path or bad settings before the test starts.
    let plot = verify.plot.as_deref().map(create_plot).transpose()?;
    // Create a builder for each recipe client now, because launching a client cannot return an error.
    let builders: Result<Vec<_>, _> = (0..verify.clients).map(|_| fleet.builder()).collect();
    let builders = RefCell::new(builders?);
    let prefix = scratch_prefix(admin_client).await;
    let plan = plan(verify, &prefix);
    let profile = Profile::new("quorumlock verify", admin_client.nodes().len(), verify.ttl);
    // SIGHUP also ends the test, so that closing the terminal still removes the test's jobs.
    let mut signals = Signals::listen()?.with_hangup()?;

    // 2. Set up both workloads, so that they report to the same observer.
    let observer = Rc::new(Observer::new(fleet, admin_client));
    let launcher = InProcess::new(|| builders.borrow_mut().pop().unwrap_or_else(Locker::builder));
    let observed_launcher = Monitor { launcher, observer: Rc::clone(&observer) };
    let workload = Workload::new(&observer, &prefix, PACE);

    // 3. Define the run. The plain workload determines when the test ends.
    announce(verify.duration);
    let test_duration = Cell::default();
    let test_ended = Notify::new();
    let run_plain_workload = async {
        let contend = Box::pin(workload.run(slice::from_ref(admin_client), fleet, verify.ttl));
        run_observed(contend, &observer, admin_client, verify.duration, &mut signals).await;
        test_duration.set(observer.now());
        test_ended.notify_one();
    };
    let run_and_clean_up = async {
        // The recipes run beside the plain workload, and stop when it ends.
        let history =
            chaos::run_until(profile, &observed_launcher, &plan, run_plain_workload).await;
        workload.shut_down().await;
        let is_clean = cleanup::remove_leftovers(admin_client, &history).await;
        (history, is_clean)
    };

    // 4. Run it. A signal during the test only ends the workloads. A signal after `test_ended`
    //    skips the cleanup and the report.
    let (history, is_clean) = tokio::select! {
        ended = Box::pin(run_and_clean_up) => ended,
        listened = signal_after(&test_ended) => {
            listened?;
            return Err(Failure::new(End::Interrupted, &cleanup::advice(&plan)));
        }
    };

    if !is_clean {
        note(&cleanup::advice(&plan));
    }

    // 5. Check the history and the observations, and print the report.
    conclude(verify, &history, &observer.seen.take(), test_duration.get(), plot)
}

fn create_plot(path: &Path) -> Result<(&Path, File), Failure> {
    match File::create(path) {
        Ok(file) => Ok((path, file)),
        Err(error) => Err(Failure::new(End::Usage, &unwritable(path, &error))),
    }
}

/// Resolves at the first signal after the test has stopped.
async fn signal_after(test_ended: &Notify) -> Result<(), Failure> {
    test_ended.notified().await;

    let mut signals = Signals::listen()?;
    note("cleaning up; a signal now skips the cleanup and the report");
    signals.recv().await;
    Ok(())
}

/// Checks the history, and writes the plot and the report. Returns the verdict's exit status, or
/// `Unwritten` if the test passed but the plot could not be written.
fn conclude(
    verify: &Verify,
    history: &History,
    seen: &Observations,
    elapsed: Duration,
    plot: Option<(&Path, File)>,
) -> Result<End, Failure> {
    // A fault begins some time before it is observed, so the checker receives backdated faults. The
    // report and the plot show the observed times.
    let all_findings = {
        let backdated = with_observed_faults(history, seen, elapsed, MAX_OBSERVATION_DELAY);
        chaos::check(&backdated)
    };
    let shown_history = with_observed_faults(history, seen, elapsed, Duration::ZERO);
    let findings = Findings { history: &shown_history, all: all_findings };
    let mut verdict = Verdict::new(seen, verify.ttl, elapsed);
    findings.add_to(&mut verdict);

    let (mut end, _) = verdict.result();
    if let Some((path, mut file)) = plot {
        let timeline = chaos::timeline(&shown_history, &verdict.violations);
        if let Err(error) = file.write_all(timeline.as_bytes()) {
            note(&unwritable(path, &error));
            if end == End::Exited(0) {
                end = End::Unwritten;
            }
        }
    }

    // A permanent client error replaces the report, unless there is also a violation.
    check_permanent_error(seen, &verdict)?;
    let report = Report { seen, verdict: &verdict, elapsed };
    if verify.json {
        write(report.json(findings.fields(&verdict)));
    } else {
        write(report.text(findings.rows(&verdict)));
    }
    Ok(end)
}

fn plan(verify: &Verify, prefix: &str) -> Plan {
    let seed = RandomState::new().hash_one(prefix) >> 32;
    let pause =
        (verify.ttl.div_f64(10.0)).clamp(Duration::from_millis(500), Duration::from_secs(1));
    Plan {
        ttl: verify.ttl,
        // One client is the one that keeps being replaced, but contention needs two others.
        clients: verify.clients.saturating_sub(1).max(2).into(),
        length: verify.duration,
        // More clients pause for longer, which limits the load and the size of the history.
        pause: pause.saturating_mul(verify.clients.div_ceil(8).into()),
        prefix: format!("{prefix}:"),
        ..Plan::with_all_recipes(seed)
    }
}

fn unwritable(path: &Path, error: &io::Error) -> String {
    format!("cannot write the plot to {}: {error}", path.display())
}
