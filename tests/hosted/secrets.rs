//! Passwords with recognisable fragments, and checks that no fragment is printed.

use std::{
    error::Error,
    fmt::{Debug, Write},
    sync::{Mutex, Once},
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tracing::{Event, Metadata, Subscriber, field::Field, span};

/// These survive escaping and percent-encoding, and occur in no other output.
const FRAGMENTS: [&str; 3] = ["zqxj", "kvwy", "jypz"];

static LOG: Mutex<String> = Mutex::new(String::new());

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
    INSTALL.call_once(|| tracing::subscriber::set_global_default(Recorder).unwrap());
}

/// The `Display` and `Debug` output of an error and its sources.
pub(crate) fn render(error: &dyn Error) -> String {
    format!("{error} {error:?} {}", error.source().map(render).unwrap_or_default())
}

/// Checks `output` and everything logged since the previous check.
#[track_caller]
pub(crate) fn assert_no_password(output: &str) {
    let log: String = std::mem::take(&mut LOG.lock().unwrap());
    for line in output.lines().chain(log.lines()) {
        let lower: String = line.to_lowercase();
        assert!(!FRAGMENTS.iter().any(|part| lower.contains(part)), "password leaked: {line}");
    }
}

struct Recorder;

fn record_field(field: &Field, value: &dyn Debug) {
    writeln!(LOG.lock().unwrap(), "{field}={value:?}").unwrap();
}

impl Subscriber for Recorder {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        attributes.record(&mut record_field);
        span::Id::from_u64(1)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut record_field);
    }

    fn record(&self, _: &span::Id, values: &span::Record<'_>) {
        values.record(&mut record_field);
    }

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
