//! Captures `tracing` output.

use std::{
    io, mem,
    sync::{Arc, Mutex, OnceLock},
};

use tracing::{
    Dispatch, Level, Metadata, Subscriber,
    subscriber::{DefaultGuard, NoSubscriber, set_default, set_global_default},
};
use tracing_subscriber::{
    filter::filter_fn,
    fmt::{self, format::FmtSpan},
    layer::SubscriberExt,
};

/// Captured events, each formatted as `LEVEL message field=value`.
#[derive(Clone, Default)]
pub struct Logs(Arc<Mutex<Vec<String>>>);

impl Logs {
    /// Captures the library's events of at least this severity, on this thread and until the guard
    /// is dropped.
    pub fn capture(&self, level: Level) -> DefaultGuard {
        let filter =
            filter_fn(move |metadata| is_library_event(metadata) && *metadata.level() <= level);
        set_default(self.subscriber().with(filter))
    }

    /// Like [`capture`](Self::capture), for warnings only.
    pub fn capture_warnings(&self) -> DefaultGuard {
        let filter =
            filter_fn(|metadata| is_library_event(metadata) && *metadata.level() == Level::WARN);
        set_default(self.subscriber().with(filter))
    }

    /// Captures the events and spans of all crates and threads. A process can do this only once.
    pub fn capture_globally(&self) {
        set_global_default(self.subscriber()).unwrap();
    }

    /// Captures the library's events on all threads. A process can do this only once.
    pub fn capture_library_globally(&self) {
        set_global_default(self.subscriber().with(filter_fn(is_library_event))).unwrap();
    }

    /// Returns the events so far.
    pub fn messages(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    /// Removes and returns the events so far.
    pub fn take(&self) -> Vec<String> {
        mem::take(&mut self.0.lock().unwrap())
    }

    fn subscriber(&self) -> impl Subscriber + use<> {
        // While only one subscriber exists, `tracing` asks the current thread's whether a call site is
        // enabled, and caches the answer. A test on another thread could thus disable an event for good.
        static SECOND_SUBSCRIBER: OnceLock<Dispatch> = OnceLock::new();
        SECOND_SUBSCRIBER.get_or_init(|| Dispatch::new(NoSubscriber::new()));

        let logs = self.clone();
        let layer = fmt::layer()
            .without_time()
            .with_ansi(false)
            .with_target(false)
            .with_span_events(FmtSpan::NEW | FmtSpan::CLOSE)
            .with_writer(move || logs.clone());
        tracing_subscriber::registry().with(layer)
    }
}

/// The formatter writes each event in one call.
impl io::Write for Logs {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().push(String::from_utf8_lossy(event).trim().to_owned());
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_library_event(metadata: &Metadata<'_>) -> bool {
    metadata.is_event() && metadata.target().starts_with("quorumlock")
}
