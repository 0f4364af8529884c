//! The report's comparison of three libraries under faults.

use crate::{
    dataset::{Dataset, Metric},
    faults::{self, FAILED, KINDS, LIMIT, LOST, LOST_WITH_FENCE, NAME, OUTAGE, OVERLAP},
    locker::Kind,
};

const ABOUT: &str = "\
`benches/run faults`: in each trial, three libraries share real servers on loopback, with a TTL of 10 s. \
Each is used as its documentation recommends, and cancels its work when a renewal fails: quorumlock with `run` and distributed-lock-redis with `lost_token`, which renew every 3.3 s, and rslock with `using`, which renews after 9.4 s. \
A holder reads a counter, and writes it 6 s later unless stated, which is before rslock's first renewal could reveal a fault. In between, the fault occurs and a new client requests the same lock. \
Each client has one thread, and is frozen by blocking that thread.";

const NOTES: &str = "\
Only quorumlock issues fencing tokens, so only it has a column for them, which replays each trial on a counter that checks the token at every read and write. The fence does not prevent an overlap; it rejects the earlier holder's write.

distributed-lock-redis runs with its default timeouts, scaled from its TTL of 30 s, and our retry loop, because it does not wait. \
With a URL instead of your own fred client, it does not reconnect to a restarted node, which explains its outages after restarts. On a quorum, the keys of a failed attempt can block the next one, and its renewal task sometimes panics, which counts as a lost lock.";

pub fn section(data: &Dataset) -> Option<String> {
    let trials = data.of(NAME).next()?.samples.len();
    let legend = format!(
        "Each cell covers {trials} trials, and shows **the trials with two clients in the critical section / the lost updates / the failed updates / the longest outage**. \
         An update fails if it is cancelled, or if it waits for {} s. The outage is the longest wait for a free lock. Under contention, it is the longest wait for that lock, which the end of the trial cuts short.",
        LIMIT.as_secs()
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
    let failed = total(data, row, FAILED, kind)?;
    let outage = match data.get(NAME, row, OUTAGE.name, kind.name())?.spread().high {
        seconds if seconds >= LIMIT.as_secs_f64() => format!(">{}", LIMIT.as_secs()),
        seconds => format!("{seconds:.1}"),
    };
    Some(format!("{overlaps} / {lost} / {failed} / {outage} s").replace(' ', "\u{a0}"))
}
