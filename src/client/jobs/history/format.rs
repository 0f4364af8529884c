//! Converts a history to and from its record.
//!
//! These are the details of history records and, in the last row, of pause and trigger records.
//!
//! | Detail | Value, with times in Unix milliseconds |
//! |---|---|
//! | `schedule` | First seen, next occurrence, and the schedule's text; repeated for up to four schedules |
//! | `legacy` | Present if the record had no details, until the next occurrence starts |
//! | `success` | The latest successful occurrence, and the time until which its completion record decides |
//! | `run`, `error` | Start, duration, outcome and host of the latest run, and its error |
//! | `retry` | The end of the backoff, and 1 if only another replica can retry then |
//! | `last_attempt` | The end of a replica's pause before its last attempt; repeated for up to 16 replicas |
//! | `removed` | Present from a removal until the next occurrence. Without a `schedule`, the job is not listed |
//! | `opened`, `closed`, `withdrawn` | When a pause or trigger was requested; when it was resumed or started; when a trigger was cancelled |

use std::time::{Duration, SystemTime};

use url::form_urlencoded::{self, Serializer};

use super::{Deployment, History, Retry};
use crate::{
    client::jobs::{
        job_status::{JobOutcome, JobRun},
        schedule::{Occurrence, system_time},
    },
    types::{options::millis, record::Record},
};

impl History {
    /// Ignores unknown and malformed fields.
    pub(crate) fn parse(record: Option<Record>) -> Self {
        let Record { unix_ms, starts, revision, details, .. } = record.unwrap_or_default();
        let is_legacy = unix_ms.is_some() && details.is_empty();
        let mut history = Self { latest: unix_ms, starts, revision, is_legacy, ..Self::default() };
        for (name, value) in form_urlencoded::parse(details.as_bytes()) {
            history.parse_field(&name, &value);
        }
        history
    }

    /// Returns `None` if no replica has registered the job since it was removed, or ever.
    pub(crate) fn of_registered_job(record: Option<Record>) -> Option<Self> {
        let history = Self::parse(Some(record?));
        let is_removed = history.was_removed && history.schedules.is_empty();
        if is_removed { None } else { Some(history) }
    }

    /// Stores one detail from the module's table in `self`, and ignores unknown names. Returns
    /// `None`, and changes nothing, if the value is malformed.
    fn parse_field(&mut self, name: &str, value: &str) -> Option<()> {
        // Most values consist of two numbers and an optional text.
        let mut words = value.splitn(3, ' ');
        let first = words.next().and_then(|word| word.parse::<u64>().ok());
        let second = words.next().and_then(|word| word.parse::<u64>().ok());
        let rest = words.next();

        match name {
            "schedule" => {
                let text = rest?.to_owned();
                self.schedules.push(Deployment { text, since: first?, next: second? });
            }
            "legacy" => self.is_legacy = true,
            "removed" => self.was_removed = true,
            "retry" => self.retry = Some(Retry { due: first?, needs_standby: second? > 0 }),
            "last_attempt" => self.expect_last_attempt(first?),
            "success" => self.success = Some(Occurrence { at: first?, next: second? }),
            "run" => {
                let (outcome, host) = rest?.split_once(' ')?;
                self.run = Some(JobRun {
                    started: system_time(first?),
                    // A missing duration is stored as `-`, which parses as `None`.
                    duration: second.map(Duration::from_millis),
                    outcome: JobOutcome::parse(outcome),
                    host: Some(host.to_owned()),
                });
            }
            "error" => self.error = Some(value.to_owned()),
            _ => {}
        }
        Some(())
    }

    /// Returns the record of the next revision.
    pub(crate) fn revise(&mut self) -> Record {
        self.revision = self.revision.saturating_add(1);
        Record {
            unix_ms: self.latest,
            starts: self.starts,
            revision: self.revision,
            details: self.encode_details(),
            ..Record::default()
        }
    }

    /// Returns the details from the module's table as URL-encoded pairs. Spaces separate the parts
    /// of a value.
    fn encode_details(&self) -> String {
        let mut details = Serializer::new(String::new());
        for Deployment { text, since, next } in &self.schedules {
            details.append_pair("schedule", &format!("{since} {next} {text}"));
        }
        if self.is_legacy {
            details.append_key_only("legacy");
        }
        if self.was_removed {
            details.append_key_only("removed");
        }

        if let Some(Retry { due, needs_standby }) = self.retry {
            details.append_pair("retry", &format!("{due} {}", u8::from(needs_standby)));
        }
        for due in &self.last_attempts {
            details.append_pair("last_attempt", &due.to_string());
        }
        if let Some(Occurrence { at, next }) = self.success {
            details.append_pair("success", &format!("{at} {next}"));
        }

        if let Some(JobRun { started, duration, outcome, host }) = &self.run {
            let started =
                millis(started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
            let took = duration.map_or("-".to_owned(), |took| millis(took).to_string());
            let host = host.as_deref().unwrap_or_default();
            details.append_pair("run", &format!("{started} {took} {outcome} {host}"));
        }
        if let Some(error) = &self.error {
            details.append_pair("error", error);
        }

        details.finish()
    }
}
