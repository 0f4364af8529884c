//! Passwords with recognisable fragments, and checks that no fragment is printed.

use std::{
    error::Error,
    sync::{LazyLock, Once},
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::logs::Logs;

/// These survive escaping and percent-encoding, and occur in no other output.
const FRAGMENTS: [&str; 3] = ["zqxj", "kvwy", "jypz"];

static LOGS: LazyLock<Logs> = LazyLock::new(Logs::default);

/// A password with a fragment on each side of both separators.
pub(crate) fn password(first: &str, second: &str) -> String {
    [FRAGMENTS[0], first, FRAGMENTS[1], second, FRAGMENTS[2]].concat()
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Records all `tracing` output of the process, including that of I/O threads.
pub(crate) fn capture_logs() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| LOGS.capture_globally());
}

/// The `Display` and `Debug` output of an error and its sources.
pub(crate) fn render(error: &dyn Error) -> String {
    format!("{error} {error:?} {}", error.source().map_or_default(render))
}

/// Checks `output` and everything logged since the previous check.
#[track_caller]
pub(crate) fn assert_no_password(output: &str) {
    let log = LOGS.take().join("\n");
    for line in output.lines().chain(log.lines()) {
        let lower: String = line.to_lowercase();
        assert!(!FRAGMENTS.iter().any(|part| lower.contains(part)), "password leaked: {line}");
    }
}
