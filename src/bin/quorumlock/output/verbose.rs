//! Prints the library's log events: those that `--verbose` selects, or warnings for `lead` and `cron`.

use std::io::{self, Write};

use tracing::{Level, level_filters::LevelFilter};
use tracing_subscriber::{filter::Targets, fmt, layer::SubscriberExt};

use crate::output::{
    failure::{note, note_if_interactive},
    show::printable,
};

/// Selects the library's events up to `level`. Dependencies may log requests, which contain credentials.
///
/// A command that `reports_nodes` itself, and sooner, omits the library's report.
fn own_events(level: Level, reports_nodes: bool) -> Targets {
    let own = Targets::new().with_target("quorumlock", level);
    if reports_nodes {
        return own.with_target("quorumlock::backend::telemetry::node_outages", LevelFilter::OFF);
    }
    own
}

/// `verbosity` is the number of `-v` flags.
pub(crate) fn enable(verbosity: u8, reports_nodes: bool) {
    let level = match verbosity {
        ..=1 => Level::INFO,
        2 => Level::DEBUG,
        _ => Level::TRACE,
    };

    let own = own_events(level, reports_nodes);
    let subscriber = fmt().with_max_level(level).with_target(false).with_writer(|| Escaped);
    tracing::subscriber::set_global_default(subscriber.finish().with(own)).ok();
}

/// Prints warnings in the format of the CLI's own messages.
pub(crate) fn enable_warnings() {
    let reports_nodes = true;
    let own = own_events(Level::WARN, reports_nodes);
    let subscriber = fmt().without_time().with_level(false).with_target(false);
    tracing::subscriber::set_global_default(subscriber.with_writer(|| Escaped).finish().with(own))
        .ok();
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
