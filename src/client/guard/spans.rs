//! The spans of a lock. `acquire` and `hold` record their outcome for tracing backends.

use tracing::{Level, Span, field::Empty, level_filters::LevelFilter};

use crate::{
    backend::{loss::LossSignal, telemetry::metrics::Reason},
    types::{AcquireError, FencingToken, LockParams},
};

/// The field from which `tracing-opentelemetry` takes a span's status.
const STATUS: &str = "otel.status_code";

/// If any crate enables tracing's `log` feature, even a disabled span has a cost at each poll.
fn if_enabled(create: impl FnOnce() -> Span) -> Span {
    if LevelFilter::current() >= Level::DEBUG { create() } else { Span::none() }
}

/// What a caller does if the lock is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum IfHeld {
    /// A refusal is a timeout.
    Wait,
    /// A refusal is an expected outcome.
    Skip,
}

impl IfHeld {
    pub(in crate::client) fn of(params: &LockParams) -> Self {
        if params.queues() { Self::Wait } else { Self::Skip }
    }
}

/// Records the outcome `cancelled` if it is dropped before it has ended.
pub(in crate::client) struct AcquireSpan {
    pub(in crate::client) span: Span,
    outcome: &'static str,
}

impl AcquireSpan {
    pub(in crate::client) fn new(lock: &str) -> Self {
        let span = if_enabled(|| {
            tracing::debug_span!(
                "acquire",
                lock,
                outcome = Empty,
                token = Empty,
                otel.status_code = Empty
            )
        });
        Self { span, outcome: "cancelled" }
    }

    /// The outcomes are those of the acquisition metric. An unfenced lock has no token.
    pub(in crate::client) fn end(
        mut self,
        result: Result<Option<FencingToken>, &AcquireError>,
        if_held: IfHeld,
    ) {
        if self.span.is_disabled() {
            return;
        }
        self.outcome = match result {
            Ok(_) => "granted",
            Err(AcquireError::Contended(_)) => "held",
            Err(error) if error.is_overloaded() => "overloaded",
            Err(AcquireError::NoQuorum(_)) => "no_quorum",
            Err(_) => "failed",
        };
        record_token(&self.span, result.unwrap_or_default());

        let is_planned = match result {
            Ok(_) | Err(AcquireError::ShutDown) => true,
            Err(error) => error.is_contended() && if_held == IfHeld::Skip,
        };
        self.span.record(STATUS, if is_planned { "OK" } else { "ERROR" });
    }
}

impl Drop for AcquireSpan {
    fn drop(&mut self) {
        if !self.span.is_disabled() {
            self.span.record("outcome", self.outcome);
        }
    }
}

/// Returns the span that covers a guard's lifetime.
pub(super) fn hold(lock: &str) -> Span {
    if_enabled(|| {
        tracing::debug_span!("hold", lock, outcome = Empty, token = Empty, otel.status_code = Empty)
    })
}

pub(super) fn release(lock: &str, hold: Option<&Span>) -> Span {
    if_enabled(|| tracing::debug_span!(parent: hold.and_then(Span::id), "release", lock))
}

pub(super) fn end_hold(span: &Span, token: Option<FencingToken>, loss: &LossSignal) {
    let (outcome, status) = match loss.reason() {
        None => ("released", "OK"),
        Some(Reason::ShutDown) if loss.is_interrupted() => ("shutdown", "ERROR"),
        Some(Reason::ShutDown) => ("shutdown", "OK"),
        Some(Reason::Expired) if loss.is_planned() => ("expired", "OK"),
        Some(Reason::Expired | Reason::Gone) => ("lost", "ERROR"),
    };
    record_token(span, token);
    span.record("outcome", outcome);
    span.record(STATUS, status);
}

fn record_token(span: &Span, token: Option<FencingToken>) {
    if let Some(token) = token {
        span.record("token", token.get());
    }
}
