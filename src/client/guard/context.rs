//! The state that a client shares with its guards.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::held_locks::HeldLocks;
use crate::{
    backend::telemetry::{loss_log::LossLog, metrics::Labels},
    types::{Defaults, LockOptions, LockParams, OptionsError},
};

/// The state that a [`Locker`](crate::Locker) shares with its guards.
pub(crate) struct GuardContext {
    pub(in crate::client) defaults: Defaults,
    /// The validated `defaults`, which most acquisitions use unchanged.
    default_params: Option<LockParams>,
    pub(in crate::client) held: Arc<HeldLocks>,
    pub(super) losses: Arc<LossLog>,
    pub(in crate::client) labels: Arc<Labels>,
    /// The metrics' label for locks without a colon, if it is not `other`.
    pub(in crate::client) default_label: Option<Arc<str>>,
    /// The description and name of what the caller requested, if its locks have other names.
    pub(in crate::client) subject: Option<(&'static str, String)>,
    /// Whether new locks are steps of a recipe, which hands over those that its caller receives.
    pub(in crate::client) is_provisional: bool,
    /// Set in the context of a single guard, if its lock exceeds the limit on held locks.
    _reserve: Option<OwnedSemaphorePermit>,
}

impl GuardContext {
    pub(in crate::client) fn new(defaults: Defaults, losses: LossLog) -> Self {
        Self {
            defaults,
            default_params: defaults.params(LockOptions::new()).ok(),
            held: Arc::default(),
            losses: Arc::new(losses),
            labels: Arc::default(),
            default_label: None,
            subject: None,
            is_provisional: false,
            _reserve: None,
        }
    }

    /// Returns the context for another handle to the same client.
    pub(in crate::client) fn with(
        &self,
        defaults: Defaults,
        subject: Option<(&'static str, String)>,
    ) -> Self {
        Self {
            defaults,
            default_params: defaults.params(LockOptions::new()).ok(),
            held: Arc::clone(&self.held),
            losses: Arc::clone(&self.losses),
            labels: Arc::clone(&self.labels),
            default_label: self.default_label.clone(),
            subject,
            is_provisional: self.is_provisional,
            _reserve: None,
        }
    }

    /// Returns the context for one guard, which keeps `permit` until it is dropped.
    pub(in crate::client) fn holding(&self, permit: OwnedSemaphorePermit) -> Self {
        Self { _reserve: Some(permit), ..self.with(self.defaults, self.subject.clone()) }
    }

    /// Merges `options` with the defaults and validates the result.
    pub(in crate::client) fn params(
        &self,
        options: &LockOptions,
    ) -> Result<LockParams, OptionsError> {
        match self.default_params {
            Some(validated) if *options == LockOptions::new() => Ok(validated),
            _ => self.defaults.params(*options),
        }
    }

    /// Returns the metrics' `lock` label. Full names would make its cardinality unbounded.
    pub(in crate::client) fn label<'a>(&'a self, lock: &'a str) -> &'a str {
        match lock.split_once(':') {
            Some((prefix, _)) => prefix,
            None => self.default_label.as_deref().unwrap_or("other"),
        }
    }

    /// Returns the action and the name for the message of an error about `lock`.
    pub(in crate::client) fn describe<'a>(
        &'a self,
        action: &str,
        lock: &'a str,
    ) -> (String, &'a str) {
        match &self.subject {
            Some((kind, name)) => (format!("{action} {kind}"), name),
            None => (action.to_owned(), lock),
        }
    }
}
