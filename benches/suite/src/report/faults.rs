//! The report's comparison of three libraries under faults.

use crate::{
    dataset::{Dataset, Metric},
    faults::{self, KINDS, LIMIT, LOST, LOST_WITH_FENCE, NAME, OUTAGE, OVERLAP},
    locker::Kind,
};

const ABOUT: &str = "\
`benches/run faults`: in each trial, three libraries share real servers on loopback, with a TTL of 10 s and otherwise default settings. \
Each renews its lock and cancels its work after a loss, as its documentation recommends: quorumlock with `run`, rslock with `using`, and distributed-lock-redis with `lost_token`. \
A holder reads a counter, and writes it 6 s later unless stated. The fault occurs in between, and a new client then requests the same lock. \
Each client has one thread, and is frozen by blocking that thread.";

const NOTES: &str = "\
Only quorumlock issues fencing tokens, so only it has a column for a counter that checks them. The fence does not prevent an overlap; it rejects the earlier holder's write. \
With a URL, distributed-lock-redis does not reconnect to a restarted node. It also keeps the keys of a failed attempt, which can block the next one, and has no waiting, so its clients retry within 200 ms, as rslock's do.";

pub fn section(data: &Dataset) -> Option<String> {
    let trials = data.of(NAME).next()?.samples.len();
    let legend = format!(
        "Each cell covers {trials} trials. It shows **the trials with two clients in the critical section / the lost updates / the longest outage**. \
         The outage is the longest wait for a free lock or, under contention, for the contended one."
    );
    Some([ABOUT, &legend, &table(data)?, NOTES].join("\n\n"))
}

pub fn table(data: &Dataset) -> Option<String> {
    let mut lines = Vec::new();
    for cell @ (fault, nodes) in faults::cells() {
        let row = faults::setting(cell);
        let [Some(ours), Some(rslock), Some(distributed)] =
            KINDS.map(|kind| results(data, &row, kind))
        else {
            continue;
        };
        let fenced = total(data, &row, LOST_WITH_FENCE, Kind::Ours)?;
        let description = if nodes == 1 || fault.needs_quorum() { fault.description() } else { "" };
        lines.push(format!(
            "| {description} | {nodes} | {ours} | {fenced} | {rslock} | {distributed} |"
        ));
    }
    let head = "| Fault | Nodes | quorumlock | Lost with its fence | rslock | distributed-lock-redis |\n|---|--:|--:|--:|--:|--:|";
    (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
}

fn total(data: &Dataset, row: &str, metric: Metric, kind: Kind) -> Option<f64> {
    Some(data.get(NAME, row, metric.name, kind.name())?.samples.iter().sum())
}

fn results(data: &Dataset, row: &str, kind: Kind) -> Option<String> {
    let overlaps = total(data, row, OVERLAP, kind)?;
    let lost = total(data, row, LOST, kind)?;
    let outage = match data.get(NAME, row, OUTAGE.name, kind.name())?.spread().high {
        seconds if seconds >= LIMIT.as_secs_f64() => format!(">{}", LIMIT.as_secs()),
        seconds => format!("{seconds:.1}"),
    };
    Some(format!("{overlaps} / {lost} / {outage} s").replace(' ', "\u{a0}"))
}
