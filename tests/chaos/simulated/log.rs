//! Prints the logs of all clients, with the virtual time.

use std::fmt;

use tokio::time::Instant;
use tracing::{
    Level,
    subscriber::{DefaultGuard, set_default},
};
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

struct Since(Instant);

impl FormatTime for Since {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:7.3} s", self.0.elapsed().as_secs_f64())
    }
}

/// Prints this thread's events until the guard is dropped.
pub(crate) fn print(level: Level) -> DefaultGuard {
    let format = tracing_subscriber::fmt().with_timer(Since(Instant::now())).with_target(false);
    set_default(format.with_max_level(level).with_test_writer().finish())
}
