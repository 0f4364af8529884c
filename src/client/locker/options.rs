//! Handles to one client that differ in their options.

use std::sync::Arc;

use super::Locker;
use crate::types::{
    Defaults, LockOptions, LockParams, OptionsError,
    options::{AtLimit, Precedence},
};

impl Locker {
    /// Returns a handle to the same client that applies `options` to every call.
    ///
    /// The handle is cheap to create, and inherits unset options from `self`. Invalid options are
    /// reported by the call that uses them. [`wait_timeout`](LockOptions::wait_timeout) also limits
    /// [`lead_with`](Self::lead_with), which otherwise waits indefinitely. It does not affect
    /// [`campaign`](Self::campaign), [`schedule`](Self::schedule) or the `try_` methods, except that
    /// [`try_run`](Self::try_run) retries for that long during an outage.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// use std::time::Duration;
    ///
    /// use quorumlock::LockOptions;
    ///
    /// let options = LockOptions::new().wait_timeout(Duration::from_millis(500));
    /// let permit = locker.with_options(options).permit("smtp", 5).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_options(&self, options: LockOptions) -> Self {
        let defaults = self.context.defaults.with(options);
        self.with_context(defaults, None)
    }

    /// Returns a handle whose errors and guards name `kind` and `name` instead of their own locks.
    pub(in crate::client) fn acquiring(&self, kind: &'static str, name: &str) -> Self {
        self.with_context(self.context.defaults, Some((kind, name.to_owned())))
    }

    /// Returns a handle for an election or a job, which may exceed the limit on held locks.
    pub(in crate::client) fn with_reserve(&self) -> Self {
        let defaults = Defaults { at_limit: AtLimit::UseReserve, ..self.context.defaults };
        self.with_context(defaults, self.context.subject.clone())
    }

    /// Returns a handle whose acquisitions pass other callers in an overload.
    pub(in crate::client) fn with_precedence(&self) -> Self {
        let defaults = Defaults { precedence: Precedence::High, ..self.context.defaults };
        self.with_context(defaults, self.context.subject.clone())
    }

    /// Returns a handle for an election, a schedule or a set of partitions. A program has few of
    /// those, so the metrics can show their names.
    pub(in crate::client) fn labelled(&self, name: &str) -> Self {
        let mut context = self.context.with(self.context.defaults, self.context.subject.clone());
        context.default_label = Some(name.into());
        Self { context: Arc::new(context), ..self.clone() }
    }

    /// Returns a handle whose locks report a loss only once they are
    /// [handed over](crate::backend::loss::LossSignal::hand_over) or lent to a closure.
    pub(in crate::client) fn provisional(&self) -> Self {
        let mut context = self.context.with(self.context.defaults, self.context.subject.clone());
        context.is_provisional = true;
        Self { context: Arc::new(context), ..self.clone() }
    }

    fn with_context(&self, defaults: Defaults, subject: Option<(&'static str, String)>) -> Self {
        Self { context: Arc::new(self.context.with(defaults, subject)), ..self.clone() }
    }

    pub(in crate::client) fn default_params(&self) -> Result<LockParams, OptionsError> {
        self.context.params(&LockOptions::new())
    }
}
