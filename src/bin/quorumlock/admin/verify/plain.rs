//! `quorumlock verify` without `--all`.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quorumlock::{Locker, LockerBuilder};
use serde_json::{Value, json};

use super::{
    Signals, announce, check_permanent_error,
    observations::Observations,
    observer::Observer,
    report::{Report, Row, ms, violation_json},
    run_observed, scratch_prefix,
    verdict::Verdict,
    workload::{Pace, Workload},
};
use crate::{
    args::Verify,
    exit::End,
    output::{failure::Failure, show::write},
    settings::servers::Fleet,
};

/// Bounds the memory for latency samples.
const MAX_DURATION: Duration = Duration::from_hours(24);

const PACE: Pace = Pace { poll: Duration::from_millis(200), turn: Duration::from_millis(50) };

/// Lets clients contend for plain locks until `--duration` has passed or a signal arrives. Prints
/// the report, and returns the verdict's exit status.
pub(super) async fn verify(fleet: &Fleet, verify: &Verify) -> Result<End, Failure> {
    if verify.duration.is_zero() || verify.duration > MAX_DURATION {
        let why = "--duration must be greater than zero and at most 1d";
        return Err(Failure::new(End::Usage, why));
    }

    let options = |builder: LockerBuilder| builder.ttl(verify.ttl);
    let first = fleet.connect_with(options).await?;
    // `--clients` also counts `first`, and one client that the workload starts by itself.
    let other_clients = verify.clients.saturating_sub(2);
    let mut clients = try_join_all((0..other_clients).map(|_| fleet.connect_with(options))).await?;
    clients.push(first.clone());

    let mut signals = Signals::listen()?;
    let prefix = scratch_prefix(&first).await;
    let observer = Observer::new(fleet, &first);
    let workload = Workload::new(&observer, &prefix, PACE);
    announce(verify.duration);
    let contend = Box::pin(workload.run(&clients, fleet, verify.ttl));
    run_observed(contend, &observer, &first, verify.duration, &mut signals).await;
    let elapsed = observer.now();
    tokio::join!(workload.shut_down(), join_all(clients.iter().map(Locker::shutdown)));

    let seen = &observer.seen.take();
    let verdict = &Verdict::new(seen, verify.ttl, elapsed);
    check_permanent_error(seen, verdict)?;
    let report = Report { seen, verdict, elapsed };
    write(if verify.json { report.json(fields(seen)) } else { report.text(rows(seen)) });
    let (exit_status, _) = verdict.result();
    Ok(exit_status)
}

fn fields(seen: &Observations) -> Value {
    let [p50, p90, p99, max] = seen.probes.latencies().map(|time| time.map(ms));
    let violations = seen.violations.iter().map(|violation| violation_json(violation, None));
    json!({
        "overlaps": seen.overlaps,
        "token_order_violations": seen.token_order_violations,
        "latency_ms": { "p50": p50, "p90": p90, "p99": p99, "max": max },
        "violations": violations.collect::<Value>(),
    })
}

fn rows(seen: &Observations) -> Vec<Row> {
    let latencies = seen.probes.latencies();
    let [p50, p90, p99, max] =
        latencies.map(|time| time.map_or("-".to_owned(), |time| format!("{time:.1?}")));
    vec![
        ("uncontended latency", format!("p50 {p50}, p90 {p90}, p99 {p99}, max {max}")),
        ("overlaps", seen.overlaps.to_string()),
        ("tokens out of order", seen.token_order_violations.to_string()),
    ]
}
