//! The arguments of the subcommands that inspect or repair locks.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct Format {
    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

/// List held locks and their holders
///
/// Exits with status 1 if no matching lock is held. On Redis, listing all locks requires the +scan
/// ACL permission.
#[derive(Args, Debug)]
pub(crate) struct Who {
    /// Show only this lock
    pub(crate) name: Option<String>,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

/// Force the release of a lock
///
/// Shows the holder and prompts for confirmation. A running holder may overlap with the next holder
/// until it detects the loss, on Redis at its next renewal. If possible, stop the holder instead.
#[derive(Args, Debug)]
pub(crate) struct Free {
    /// Name of the lock
    pub(crate) name: String,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
}
