//! The report's comparison of the libraries under faults.

use crate::{
    dataset::{Dataset, Metric},
    faults::{self, FAILED, KINDS, LIMIT, LOST, LOST_BEHIND_FENCE, NAME, OUTAGE, OVERLAP},
    locker::Kind,
};

/// The libraries on the page. A run also prints the third.
const PUBLISHED: [Kind; 2] = [Kind::Ours, Kind::Rslock];
const NOTABLE_OUTAGE_SECONDS: f64 = 1.0;

const ABOUT: &str = "\
`benches/run faults`: the libraries share real servers, with default settings and a TTL of 10 s. \
quorumlock uses `run` and rslock `using`, and both cancel their work when a renewal fails. \
A holder reads a counter, and writes it 6 s later, which is before rslock's first renewal. In between, the fault occurs and a new client requests the lock. \
The same reads and writes also go to a fenced counter, which rejects a stale token with an error. rslock has no token.";

const THIRD_LIBRARY: &str = "\
distributed-lock-redis runs with `lost_token`, its default timeouts, scaled from its TTL of 30 s, and our retry loop, because it does not wait. \
With a URL instead of your own fred client, it does not reconnect to a restarted node, which explains its outages after restarts. On a quorum, the keys of a failed attempt can block the next one, and its renewal task sometimes panics, which counts as a lost lock.";

pub fn section(data: &Dataset) -> Option<String> {
    let trials = data.of(NAME).next()?.samples.len();
    let legend = format!(
        "Each cell covers {trials} trials, and shows **the trials with two clients in the critical section / the lost updates / the lost updates behind a fence / the failed updates / the longest outage**. \
         An update fails if it is cancelled, or waits for {} s. The outage is the longest wait for a free or contended lock. \
         Faults without harm or an outage of {NOTABLE_OUTAGE_SECONDS} s are omitted.",
        LIMIT.as_secs()
    );
    let table = table(data, &PUBLISHED, |row| is_notable(data, row))?;
    Some([ABOUT, &legend, &table].join("\n\n"))
}

/// Returns every row for every library.
pub fn full_table(data: &Dataset) -> Option<String> {
    Some([&table(data, &KINDS, |_| true)?, THIRD_LIBRARY].join("\n\n"))
}

fn is_notable(data: &Dataset, row: &str) -> bool {
    PUBLISHED.into_iter().any(|kind| {
        let counts = [OVERLAP, LOST, FAILED].map(|metric| total(data, row, metric, kind));
        let has_harm = counts.into_iter().flatten().any(|count| count > 0.0);
        let outage = longest_outage(data, row, kind).unwrap_or_default();
        has_harm || outage >= NOTABLE_OUTAGE_SECONDS
    })
}

fn table(data: &Dataset, kinds: &[Kind], is_shown: impl Fn(&str) -> bool) -> Option<String> {
    let mut lines = Vec::new();
    let mut previous_fault = None;
    for cell @ (fault, nodes) in faults::cells() {
        let row = faults::setting(cell);
        let cells: Option<Vec<_>> = kinds.iter().map(|kind| results(data, &row, *kind)).collect();
        let Some(cells) = cells else { continue };
        if !is_shown(&row) {
            continue;
        }

        let description = if previous_fault == Some(fault) { "" } else { fault.description() };
        previous_fault = Some(fault);
        lines.push(format!("| {description} | {nodes} | {} |", cells.join(" | ")));
    }

    let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
    let head = format!(
        "| Fault | Nodes | {} |\n|---|--:|{}",
        names.join(" | "),
        "--:|".repeat(kinds.len())
    );
    (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
}

fn total(data: &Dataset, row: &str, metric: Metric, kind: Kind) -> Option<f64> {
    Some(data.get(NAME, row, metric.name, kind.name())?.samples.iter().sum())
}

fn longest_outage(data: &Dataset, row: &str, kind: Kind) -> Option<f64> {
    Some(data.get(NAME, row, OUTAGE.name, kind.name())?.spread().high)
}

fn results(data: &Dataset, row: &str, kind: Kind) -> Option<String> {
    let overlaps = total(data, row, OVERLAP, kind)?;
    let lost = total(data, row, LOST, kind)?;
    let fenced = total(data, row, LOST_BEHIND_FENCE, kind)?;
    let failed = total(data, row, FAILED, kind)?;
    let outage = match longest_outage(data, row, kind)? {
        seconds if seconds >= LIMIT.as_secs_f64() => format!(">{}", LIMIT.as_secs()),
        seconds => format!("{seconds:.1}"),
    };
    Some(format!("{overlaps} / {lost} / {fenced} / {failed} / {outage} s").replace(' ', "\u{a0}"))
}
