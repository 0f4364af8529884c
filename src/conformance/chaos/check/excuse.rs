//! The sentences of the manual that permit a violation.

/// A reason why a violation is not a fault of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    ClockJump,
    ClockSetBack,
    ClockBehind,
    RevertedTokens,
    UndetectedLoss,
    DeletedFile,
    PausedLeader,
    LaggingAddress,
    ForcedRelease,
    LongStall,
    SlowReclaim,
    NotReclaimable,
    KeyMissingElsewhere,
    Outage,
    LateReplies,
    Quarantine,
    RevivedTicket,
    UndoneTooLate,
    LostRecords,
    UnreadRecords,
    NotRecorded,
    PauseNotRead,
    ExpiringKey,
    Revoked,
    NarrowAcl,
}

impl Excuse {
    pub const ALL: [Self; 25] = [
        Self::ClockJump,
        Self::ClockSetBack,
        Self::ClockBehind,
        Self::RevertedTokens,
        Self::UndetectedLoss,
        Self::DeletedFile,
        Self::PausedLeader,
        Self::LaggingAddress,
        Self::ForcedRelease,
        Self::LongStall,
        Self::SlowReclaim,
        Self::NotReclaimable,
        Self::KeyMissingElsewhere,
        Self::Outage,
        Self::LateReplies,
        Self::Quarantine,
        Self::RevivedTicket,
        Self::UndoneTooLate,
        Self::LostRecords,
        Self::UnreadRecords,
        Self::NotRecorded,
        Self::PauseNotRead,
        Self::ExpiringKey,
        Self::Revoked,
        Self::NarrowAcl,
    ];

    /// Returns the path of a page, relative to `docs`, and the quotation from it that permits the violation.
    /// A test checks that the page contains the quotation.
    pub fn sentence(self) -> (&'static str, &'static str) {
        let guarantees = |words| ("guarantees.md", words);
        let jobs = |words| ("jobs.md", words);
        let tickets = |words| ("../src/types/ticket.md", words);
        match self {
            Self::ClockJump => {
                guarantees("No node's wall clock jumps forward by more than the drift allowance.")
            }
            Self::ClockSetBack => guarantees("A clock that is set back delays expiry"),
            Self::ClockBehind => guarantees("If the clock is far behind, new tokens can be"),
            Self::RevertedTokens => ("operations.md", "The servers reverted to older data"),
            Self::UndetectedLoss => guarantees("Each of these cases can allow two holders."),
            Self::DeletedFile => ("upgrading.md", "a deleted SQLite file"),
            Self::PausedLeader => ("upgrading.md", "a paused etcd leader"),
            Self::LaggingAddress => {
                ("backends/redis.md", "is paused or cut off in the seconds after the promotion")
            }
            Self::ForcedRelease => guarantees("An operator deletes a lock's key."),
            Self::LongStall => guarantees("that is shorter than half the TTL"),
            Self::SlowReclaim => {
                guarantees("That renewal takes several round trips, and must succeed")
            }
            Self::NotReclaimable => {
                guarantees("This requires that the holder [can restore its key]")
            }
            Self::KeyMissingElsewhere => {
                guarantees("The node had not granted the lock to this holder.")
            }
            Self::Outage => guarantees("Once faults and quarantine have ended"),
            Self::LateReplies => guarantees("On Redis, `is_ready()` stays true while late replies"),
            Self::Quarantine => tickets("A node that may have lost data no longer counts."),
            Self::RevivedTicket => tickets("A used ticket can become valid again after"),
            Self::UndoneTooLate => tickets("cannot roll back the unfinished call within one TTL"),
            Self::LostRecords => jobs("All nodes lose the record, or a failover promotes a server"),
            Self::UnreadRecords => {
                jobs("A majority of nodes lacks the record, and the other nodes")
            }
            Self::NotRecorded => {
                jobs("The process crashes, or loses the lock, between finishing the job")
            }
            Self::PauseNotRead => jobs("A pause that no running replica has read yet is lost."),
            Self::ExpiringKey => guarantees("In these cases, a key instead expires one TTL after"),
            Self::Revoked => ("operations.md", "makes the holder's next renewal fail"),
            Self::NarrowAcl => ("backends/redis.md", "`force_release` and `resume` fail"),
        }
    }
}
