//! The client log format, with one event per line.
//!
//! Each line is written in one call, so killing a process can truncate only its last line.

use std::{fmt, str::FromStr, time::Duration};

/// The longest TTL that a client requests.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(3);
/// The drift allowance at the shortest TTL. A larger clock jump breaks an assumption.
pub(crate) const DRIFT_MS: i64 = 2;

/// One line of a client's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// A timestamp from the machine-wide clock.
    pub(crate) at: Duration,
    /// The task's index within its process.
    pub(crate) task: usize,
    pub(crate) what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum What {
    /// An acquisition started.
    Try { resource: usize, is_last: bool },
    /// The lock was granted. `began` is the start of the attempt and `until` the end of the
    /// validity. Both err on the early side.
    Granted { resource: usize, began: Duration, until: Duration, token: Option<u64> },
    /// The acquisition failed.
    Refused { is_contended: bool },
    /// The acquisition was cancelled.
    GaveUp,
    /// A check found the lock valid until this time.
    Valid { until: Duration },
    /// A check found the lock lost.
    Lost,
    /// A release is about to start.
    Releasing,
    /// The release confirmed that the task still owned the lock.
    Confirmed,
    /// The release was not confirmed, or not waited for.
    Unconfirmed,
    /// The task wrote to the unfenced resource. `harmed` is set if it overwrote a concurrent write.
    Wrote { harmed: bool },
    /// The fenced resource rejected a write.
    Fenced,
    /// The task acquired or tried to acquire a private lock.
    Littered,
    /// A call took longer than the promised limit.
    Slow { from: Duration, limit: Duration },
    /// A violation that no fault can excuse.
    Violation(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, task, what } = self;
        write!(f, "{} {task} ", at.as_nanos())?;
        let ns = Duration::as_nanos;
        match what {
            What::Try { resource, is_last } => write!(f, "try {resource} {is_last}"),
            What::Granted { resource, began, until, token } => {
                let token = token.map_or("-".to_owned(), |token| token.to_string());
                write!(f, "granted {resource} {} {} {token}", ns(began), ns(until))
            }
            What::Refused { is_contended } => write!(f, "refused {is_contended}"),
            What::GaveUp => f.write_str("gave-up"),
            What::Valid { until } => write!(f, "valid {}", ns(until)),
            What::Lost => f.write_str("lost"),
            What::Releasing => f.write_str("releasing"),
            What::Confirmed => f.write_str("confirmed"),
            What::Unconfirmed => f.write_str("unconfirmed"),
            What::Wrote { harmed } => write!(f, "wrote {harmed}"),
            What::Fenced => f.write_str("fenced"),
            What::Littered => f.write_str("littered"),
            What::Slow { from, limit } => write!(f, "slow {} {}", ns(from), ns(limit)),
            What::Violation(text) => write!(f, "violation {text}"),
        }
    }
}

impl FromStr for Event {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        parse(line).ok_or_else(|| format!("not an event: {line}"))
    }
}

fn parse(line: &str) -> Option<Event> {
    let mut words = line.splitn(4, ' ');
    let at = time(words.next()?)?;
    let task = words.next()?.parse().ok()?;
    let (name, rest) = (words.next()?, words.next().unwrap_or_default());
    let mut words = rest.split(' ');
    let mut word = || words.next();
    let what = match name {
        "try" => What::Try { resource: word()?.parse().ok()?, is_last: word()?.parse().ok()? },
        "granted" => What::Granted {
            resource: word()?.parse().ok()?,
            began: time(word()?)?,
            until: time(word()?)?,
            token: match word()? {
                "-" => None,
                token => Some(token.parse().ok()?),
            },
        },
        "refused" => What::Refused { is_contended: word()?.parse().ok()? },
        "gave-up" => What::GaveUp,
        "valid" => What::Valid { until: time(word()?)? },
        "lost" => What::Lost,
        "releasing" => What::Releasing,
        "confirmed" => What::Confirmed,
        "unconfirmed" => What::Unconfirmed,
        "wrote" => What::Wrote { harmed: word()?.parse().ok()? },
        "fenced" => What::Fenced,
        "littered" => What::Littered,
        "slow" => What::Slow { from: time(word()?)?, limit: time(word()?)? },
        "violation" => What::Violation(rest.to_owned()),
        _ => return None,
    };
    Some(Event { at, task, what })
}

fn time(nanos: &str) -> Option<Duration> {
    nanos.parse().ok().map(Duration::from_nanos)
}
