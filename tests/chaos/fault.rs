//! Fault kinds and their targets.

use std::{fmt, time::Duration};

use rand::{RngExt, rngs::StdRng};

pub(crate) const MASTERS: usize = 5;
/// Client processes, each with several tasks.
pub(crate) const CLIENTS: usize = 4;
/// Clients on the same side share a link to each master, which allows two-sided partitions.
pub(crate) const SIDES: usize = 2;

/// The largest single clock jump.
pub(crate) const JUMP_MAX_MS: i64 = 3_000;

/// The target of a fault. Faults on one target never overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Master(usize),
    /// The wall clock of a master.
    Clock(usize),
    Link {
        side: usize,
        master: usize,
    },
    Client(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// SIGKILL.
    Kill,
    /// SIGTERM, as an operator would.
    Stop,
    /// SIGKILL, followed by deleting the data on disk.
    Wipe,
    Start,
    Pause,
    Unpause,
    /// FLUSHALL, without a restart.
    Flush,
    /// Moves the wall clock by this many milliseconds.
    Jump(i64),
    /// Closes all connections and rejects new ones.
    Cut,
    /// Closes all connections.
    Reset,
    /// Adds latency in each direction.
    Delay(u64),
    DropReplies,
    DropRequests,
    /// Blocks traffic without closing connections.
    Silence,
    /// Closes only the client's half of each connection. Requests in flight reach the master when
    /// the link is healed.
    HalfOpen,
    /// Restores the link.
    Heal,
    /// SIGSTOP.
    PauseClient,
    ResumeClient,
    /// SIGKILL.
    KillClient,
    /// Starts a replacement process.
    Respawn,
}

/// A kind of fault, which defines its action, targets and recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Kill,
    KillMajority,
    Stop,
    Wipe,
    WipeMajority,
    Flush,
    FlushMajority,
    Pause,
    PauseMajority,
    ClockBack,
    ClockBackMajority,
    ClockForward,
    ClockForwardMajority,
    Cut,
    Reset,
    Delay,
    DropReplies,
    DropRequests,
    Silence,
    HalfOpen,
    Partition,
    PauseClient,
    PauseClientBeyondTtl,
    KillClient,
}

impl Kind {
    pub(crate) const ALL: [Self; 24] = [
        Self::Kill,
        Self::KillMajority,
        Self::Stop,
        Self::Wipe,
        Self::WipeMajority,
        Self::Flush,
        Self::FlushMajority,
        Self::Pause,
        Self::PauseMajority,
        Self::ClockBack,
        Self::ClockBackMajority,
        Self::ClockForward,
        Self::ClockForwardMajority,
        Self::Cut,
        Self::Reset,
        Self::Delay,
        Self::DropReplies,
        Self::DropRequests,
        Self::Silence,
        Self::HalfOpen,
        Self::Partition,
        Self::PauseClient,
        Self::PauseClientBeyondTtl,
        Self::KillClient,
    ];

    /// Returns whether the fault requires adjustable master clocks.
    pub(crate) fn moves_clocks(self) -> bool {
        matches!(self.onset(0), Action::Jump(_))
    }

    /// Returns the action that starts the fault. `size` ranges from 0 to 99.
    pub(crate) fn onset(self, size: u32) -> Action {
        // At least a third of the maximum, so that every jump exceeds the drift allowance.
        let ms = JUMP_MAX_MS / 3 + JUMP_MAX_MS * 2 / 3 * i64::from(size) / 99;
        match self {
            Self::Kill | Self::KillMajority => Action::Kill,
            Self::Stop => Action::Stop,
            Self::Wipe | Self::WipeMajority => Action::Wipe,
            Self::Flush | Self::FlushMajority => Action::Flush,
            Self::Pause | Self::PauseMajority => Action::Pause,
            Self::ClockBack | Self::ClockBackMajority => Action::Jump(-ms),
            Self::ClockForward | Self::ClockForwardMajority => Action::Jump(ms),
            Self::Cut => Action::Cut,
            Self::Reset => Action::Reset,
            Self::Delay => Action::Delay(5 + u64::from(size) * 3),
            Self::DropReplies => Action::DropReplies,
            Self::DropRequests => Action::DropRequests,
            Self::Silence | Self::Partition => Action::Silence,
            Self::HalfOpen => Action::HalfOpen,
            Self::PauseClient | Self::PauseClientBeyondTtl => Action::PauseClient,
            Self::KillClient => Action::KillClient,
        }
    }

    /// Returns the action that ends the fault, or `None` if it is instantaneous.
    pub(crate) fn relief(self) -> Option<Action> {
        match self {
            Self::Kill | Self::KillMajority | Self::Stop | Self::Wipe | Self::WipeMajority => {
                Some(Action::Start)
            }
            Self::Pause | Self::PauseMajority => Some(Action::Unpause),
            Self::PauseClient | Self::PauseClientBeyondTtl => Some(Action::ResumeClient),
            Self::KillClient => Some(Action::Respawn),
            Self::Flush | Self::FlushMajority | Self::Reset => None,
            _ if self.moves_clocks() => None,
            _ => Some(Action::Heal),
        }
    }

    /// Picks a duration for the fault.
    pub(crate) fn lasts_ms(self, rng: &mut StdRng) -> u64 {
        let range = match self {
            Self::PauseClient => 50..=600,
            Self::PauseClientBeyondTtl => 3_000..=5_000,
            Self::KillMajority | Self::WipeMajority | Self::PauseMajority | Self::Partition => {
                300..=2_500
            }
            Self::Wipe => 100..=1_500,
            _ => 200..=5_000,
        };
        rng.random_range(range)
    }

    /// Returns the candidate targets. The fault affects one or a majority of them.
    pub(crate) fn targets(self, rng: &mut StdRng) -> Vec<Target> {
        let side = rng.random_range(0..SIDES);
        let of_masters = |target: fn(usize) -> Target| (0..MASTERS).map(target).collect();
        match self.onset(0) {
            Action::Kill | Action::Stop | Action::Wipe | Action::Pause | Action::Flush => {
                of_masters(Target::Master)
            }
            Action::Jump(_) => of_masters(Target::Clock),
            Action::PauseClient | Action::KillClient => (0..CLIENTS).map(Target::Client).collect(),
            _ => (0..MASTERS).map(|master| Target::Link { side, master }).collect(),
        }
    }

    /// Returns whether the fault blocks all acquisitions.
    pub(crate) fn keeps_out(self) -> bool {
        self.relief().is_some() && self.hits() > 1
    }

    /// Returns the number of affected targets.
    pub(crate) fn hits(self) -> usize {
        match self {
            Self::KillMajority
            | Self::WipeMajority
            | Self::FlushMajority
            | Self::PauseMajority
            | Self::ClockBackMajority
            | Self::ClockForwardMajority
            | Self::Partition => MASTERS / 2 + 1,
            _ => 1,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(master) => write!(f, "n{master}"),
            Self::Clock(master) => write!(f, "clock of n{master}"),
            Self::Link { side, master } => write!(f, "link of side {side} to n{master}"),
            Self::Client(slot) => write!(f, "client {slot}"),
        }
    }
}

/// A record of an applied action.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Done {
    pub(crate) kind: Option<Kind>,
    pub(crate) target: Target,
    pub(crate) action: Action,
    /// Timestamps taken before and after the action.
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}
