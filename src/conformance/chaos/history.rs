//! The record of a schedule, and its file format: one JSON value per line.

use std::{process::Command, sync::OnceLock, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    fault::Fault,
    plan::{Plan, Recipe},
};

/// Microseconds on a monotonic clock that all clients share, from the start of the schedule.
pub type Micros = u64;

pub const SECOND: Micros = 1_000_000;

pub fn micros(duration: Duration) -> Micros {
    duration.as_micros().try_into().unwrap_or(Micros::MAX)
}

/// Numbers the client processes from 1. A replacement gets a new number, and 0 is the runner.
pub type ClientId = u32;

/// Identifies a hold or a fault by its client and a sequence number.
pub type Id = (ClientId, u32);

/// The limits that a deployment's documentation states.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    pub name: String,
    /// The number of nodes, of which a majority must work.
    pub nodes: usize,
    /// The length of a quarantine.
    pub quarantine: Duration,
    /// How long after a stall the clients' calls may still fail.
    pub reconnection: Duration,
    /// How long the lock of a crashed holder may block others.
    pub expiry: Duration,
    /// The longest stall that a holder must survive.
    pub survivable_stall: Duration,
    /// Whether time is virtual, so that no time passes between two statements.
    pub is_virtual: bool,
}

impl Profile {
    /// Returns the usual limits for a TTL.
    pub fn new(name: &str, nodes: usize, ttl: Duration) -> Self {
        Self {
            name: name.to_owned(),
            nodes,
            quarantine: ttl.max(Duration::from_secs(10)).mul_f64(1.02),
            reconnection: Duration::from_secs(6),
            expiry: ttl + Duration::from_secs(4),
            survivable_stall: ttl / 2,
            is_virtual: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    pub plan: Plan,
    pub profile: Profile,
    /// The commit that ran the schedule, once it is [recorded](Self::record_commit).
    pub commit: Option<String>,
    /// All faults of the deployment and its clients, including those that the plan excludes.
    pub declared_faults: Vec<String>,
    /// Sorted by time.
    pub entries: Vec<Entry>,
}

/// The first line of a history's file.
#[derive(Serialize, Deserialize)]
struct Header(Plan, Profile, #[serde(default)] Option<String>, #[serde(default)] Vec<String>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub at: Micros,
    pub client: ClientId,
    pub event: Event,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The client began to connect. A released client is a build of an earlier version.
    Started {
        is_released: bool,
    },
    /// The client's tasks did not run from `since` until now.
    Stalled {
        since: Micros,
    },
    /// The client cancelled its calls and dropped its guards.
    Stopping,
    /// What the client's requests and releases had come down to after it stopped its calls.
    Idle {
        requests: usize,
    },
    /// Locks that were still held after all clients had stopped their calls.
    Leftovers {
        locks: Vec<String>,
    },
    /// The client has shut down, or could not start for this reason.
    Exited {
        error: Option<String>,
    },
    /// The client's process has ended, for whatever reason.
    Ceased,
    /// A call that began at `since` returned a guard, which promised validity `until` then.
    Granted {
        hold: Id,
        lock: String,
        mode: Mode,
        token: Option<u64>,
        since: Micros,
        until: Micros,
    },
    /// The guard promised a later end of its validity.
    Renewed {
        hold: Id,
        until: Micros,
    },
    /// The holder stopped relying on the guard.
    Ended {
        hold: Id,
        is_lost: bool,
    },
    /// The release reported that the lock had been lost.
    LostAtRelease {
        hold: Id,
    },
    /// The release reported that no other client had held the lock.
    Confirmed {
        hold: Id,
    },
    /// Work that was spawned under the guard was still running after the guard had ended.
    Outlived {
        hold: Id,
    },
    /// A call that began at `since` has ended.
    Returned {
        call: Call,
        since: Micros,
        outcome: Outcome,
    },
    /// The result of `is_ready` before and after a probe, if the two agree.
    Ready(bool),
    /// The guard became a ticket, which must last `until` then.
    Detached {
        hold: Id,
        ticket: String,
        until: Micros,
    },
    /// The client calls `detach` on the guard.
    Detaching {
        hold: Id,
    },
    /// A read that began at `since` found the lock detached.
    FoundDetached {
        lock: String,
        since: Micros,
    },
    /// The pending releases for a node that has been unreachable for longer than any lock is held.
    Backlog {
        node: usize,
        releases: usize,
    },
    /// The client calls `resume` with the ticket of this hold.
    Resuming {
        ticket: Id,
    },
    /// That call has ended. A new hold precedes this entry if it succeeded.
    Resumed {
        ticket: Id,
        hold: Option<Id>,
        outcome: Outcome,
    },
    /// The hold is a run of the job with its lock's name. `occurrence` is its scheduled time, or 0.
    JobStarted {
        hold: Id,
        occurrence: u64,
    },
    JobSucceeded {
        hold: Id,
    },
    /// `once` reported that it had stored the completion record.
    JobRecorded {
        hold: Id,
    },
    /// The holder has read the accounts, and waits for the command to write.
    WriteDelayed {
        hold: Id,
    },
    /// The bank has replied to the write of this hold's transfer.
    Transferred {
        hold: Id,
        stored: Stored,
    },
    /// A reader has read the accounts twice behind the fence, and `run_shared` has returned `Ok`.
    ReadTwice {
        hold: Id,
        /// The transfers that only the second read found.
        changed_by: Vec<Id>,
    },
    /// The accounts after all clients have stopped.
    Audited(Vec<Account>),
    /// The operator begins to revoke the holder that it has found.
    Revoking {
        lock: String,
        /// The holder's client, if the holder is a reader.
        #[serde(default)]
        reader: Option<ClientId>,
    },
    /// The operator begins a job command, which ends with `Returned`.
    Commanding(Call),
    /// The client begins to lead partitions, which ends with `Returned`.
    JoiningPartitions,
    FaultBegan {
        id: Id,
        fault: Fault,
    },
    FaultEnded {
        id: Id,
    },
    /// All faults have ended.
    Healed,
    /// The number of requests that the servers have received.
    Requests(u64),
    /// The client's resident memory in KiB.
    Memory(u64),
}

impl Event {
    /// Returns the hold that the event concerns.
    pub fn hold(&self) -> Option<Id> {
        let (Self::Granted { hold, .. }
        | Self::Renewed { hold, .. }
        | Self::Ended { hold, .. }
        | Self::LostAtRelease { hold }
        | Self::Confirmed { hold }
        | Self::Outlived { hold }
        | Self::Detaching { hold }
        | Self::Detached { hold, .. }
        | Self::Resuming { ticket: hold }
        | Self::Resumed { ticket: hold, .. }
        | Self::JobStarted { hold, .. }
        | Self::JobSucceeded { hold }
        | Self::JobRecorded { hold }
        | Self::WriteDelayed { hold }
        | Self::ReadTwice { hold, .. }
        | Self::Transferred { hold, .. }) = self
        else {
            return None;
        };
        Some(*hold)
    }

    /// Whether the event is the end of a probe that acquired its lock.
    pub fn is_granted_probe(&self) -> bool {
        matches!(
            self,
            Self::Returned { call: Call::Acquire(Recipe::Probe), outcome: Outcome::Ok, .. }
        )
    }

    /// Whether the event is the start or the end of a job command.
    pub fn is_command(&self) -> bool {
        use Call::{CancelTrigger, PauseJob, ResumeJob, TriggerJob};
        matches!(
            self,
            Self::Commanding(_)
                | Self::Returned { call: PauseJob | ResumeJob | TriggerJob | CancelTrigger, .. }
        )
    }
}

/// One account of the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub balance: i64,
    /// The [names](Self::transfer_name) of its transfers, each followed by a space.
    pub journal: String,
}

impl Default for Account {
    fn default() -> Self {
        Self { balance: 10_000, journal: String::new() }
    }
}

impl Account {
    pub fn transfer_name((client, number): Id) -> String {
        format!("{client}.{number}")
    }

    /// Returns the transfers in the journal.
    pub fn transfers(&self) -> impl Iterator<Item = Id> {
        self.journal.split_whitespace().filter_map(|name| {
            let (client, number) = name.split_once('.')?;
            Some((client.parse().ok()?, number.parse().ok()?))
        })
    }

    /// Returns the account after a transfer has added `amount` to it.
    #[must_use]
    pub fn after(&self, transfer: Id, amount: i64) -> Self {
        let journal = format!("{}{} ", self.journal, Self::transfer_name(transfer));
        Self { balance: self.balance + amount, journal }
    }
}

/// The bank's reply to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stored {
    Yes,
    /// The fence rejected the token.
    Stale,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    Exclusive,
    Read,
    /// One of this many permits.
    Permit(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Call {
    /// The recipe's acquisition.
    Acquire(Recipe),
    /// `try_run` on a name that no other call uses. `Contended` means that it skipped the work.
    TryRunAlone,
    Extend,
    Release,
    Detach,
    Resume,
    PauseJob,
    ResumeJob,
    TriggerJob,
    CancelTrigger,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Ok,
    /// The job had already run, or the command changed nothing.
    Unchanged,
    Contended,
    /// The call failed with an error that the caller should retry.
    Unavailable(String),
    /// The workload dropped the call.
    Cancelled,
    Lost,
    Gone,
    /// The call failed with a permanent error.
    Rejected(String),
}

impl Outcome {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unchanged => "unchanged",
            Self::Contended => "contended",
            Self::Unavailable(_) => "unavailable",
            Self::Cancelled => "cancelled",
            Self::Lost => "lost",
            Self::Gone => "gone",
            Self::Rejected(_) => "rejected",
        }
    }
}

impl History {
    pub fn new(plan: Plan, profile: Profile, entries: Vec<Entry>) -> Self {
        Self { plan, profile, commit: None, declared_faults: Vec::new(), entries }
    }

    /// Records the commit that the current directory had checked out at the first call, if any.
    pub fn record_commit(&mut self) {
        static COMMIT: OnceLock<Option<String>> = OnceLock::new();
        let describe = || {
            let arguments = ["describe", "--always", "--dirty", "--exclude=*"];
            let output = Command::new("git").args(arguments).output().ok()?;
            let commit = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            output.status.success().then_some(commit)
        };
        self.commit.clone_from(COMMIT.get_or_init(describe));
    }

    /// Returns the time of the last entry.
    pub fn end(&self) -> Micros {
        self.entries.last().map_or_default(|entry| entry.at)
    }

    /// Returns a header line, and then one entry per line.
    pub fn to_json_lines(&self) -> String {
        let header = Header(
            self.plan.clone(),
            self.profile.clone(),
            self.commit.clone(),
            self.declared_faults.clone(),
        );
        let header = serde_json::to_string(&header);
        let lines = [header].into_iter().chain(self.entries.iter().map(serde_json::to_string));
        lines.map(|line| line.expect("the types have no maps") + "\n").collect()
    }

    pub fn from_json_lines(text: &str) -> Result<Self, String> {
        let mut lines = text.lines();
        let Header(plan, profile, commit, declared_faults) =
            serde_json::from_str(lines.next().unwrap_or_default())
                .map_err(|error| format!("line 1 is not the header of a history: {error}"))?;
        let entries = lines.zip(2..).map(|(line, number)| {
            serde_json::from_str(line)
                .map_err(|error| format!("line {number} is not an entry of a history: {error}"))
        });
        let entries = entries.collect::<Result<_, _>>()?;
        Ok(Self { plan, profile, commit, declared_faults, entries })
    }
}
