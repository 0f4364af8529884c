//! Prints the library's log events: those that `--verbose` selects, or warnings for `lead` and `cron`.

use std::{
    io::{self, Write},
    sync::Mutex,
};

use tracing::Level;
use tracing_subscriber::{filter::Targets, fmt, layer::SubscriberExt};

use crate::output::{
    failure::{note, note_if_interactive},
    show::printable,
};

/// The latest warning that [`record_outages`] has kept.
static OUTAGE: Mutex<Option<String>> = Mutex::new(None);

/// `verbosity` is the number of `-v` flags.
pub(crate) fn enable(verbosity: u8) {
    let level = match verbosity {
        ..=1 => Level::INFO,
        2 => Level::DEBUG,
        _ => Level::TRACE,
    };

    // Dependencies may log requests, which contain credentials.
    let own = Targets::new().with_target("quorumlock", level);
    let subscriber = fmt().with_max_level(level).with_target(false).with_writer(|| Escaped);
    tracing::subscriber::set_global_default(subscriber.finish().with(own)).ok();
}

/// Prints warnings in the format of the CLI's own messages.
pub(crate) fn enable_warnings() {
    let own = Targets::new().with_target("quorumlock", Level::WARN);
    let subscriber = fmt().without_time().with_level(false).with_target(false);
    tracing::subscriber::set_global_default(subscriber.with_writer(|| Escaped).finish().with(own))
        .ok();
}

/// Keeps the library's warning of failing acquisitions for [`take_outage`], instead of printing it.
pub(crate) fn record_outages() {
    let outages = Targets::new().with_target("quorumlock::backend::outage_log", Level::WARN);
    let subscriber = fmt().without_time().with_level(false).with_target(false);
    tracing::subscriber::set_global_default(
        subscriber.with_writer(|| Recorded).finish().with(outages),
    )
    .ok();
}

pub(crate) fn take_outage() -> Option<String> {
    OUTAGE.lock().ok()?.take()
}

/// Whether the library's warnings are printed, so that a message with the same content is redundant.
pub(crate) fn prints_warnings() -> bool {
    tracing::enabled!(Level::WARN)
}

/// Prints a message about a wait or a skipped run, with `--verbose` or on a terminal.
pub(crate) fn note_progress(text: &str) {
    if tracing::enabled!(Level::INFO) {
        tracing::info!("{text}");
    } else {
        note_if_interactive(text);
    }
}

/// Prints each write, which is one event, as one line.
struct Escaped;

impl Write for Escaped {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        note(&printable(String::from_utf8_lossy(event).trim()));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Stores each write, which is one event, in [`OUTAGE`].
struct Recorded;

impl Write for Recorded {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if let Ok(mut outage) = OUTAGE.lock() {
            *outage = Some(printable(String::from_utf8_lossy(event).trim()));
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
