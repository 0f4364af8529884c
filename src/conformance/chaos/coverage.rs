//! Aims further schedules at whatever the random schedules of a search have missed.

use super::{plan::STALE_WRITE, summary::Summary};

/// A schedule can be inconclusive, and a fault can miss, such as `free` if it finds no holder.
const MAX_ATTEMPTS: u32 = 5;

/// Completes the search of one deployment: first the [`STALE_WRITE`], then every declared fault.
#[derive(Default)]
pub struct Coverage {
    previous: Vec<String>,
    /// The consecutive schedules that were aimed at `previous`.
    attempts: u32,
}

impl Coverage {
    /// Returns [`only_faults`](super::Plan::only_faults) for the next schedule, or `None` if
    /// nothing is missing from `total`. Fails once several schedules have made no progress.
    pub fn next_faults(&mut self, total: &Summary) -> Result<Option<Vec<String>>, String> {
        let missing = if total.faults.contains_key(STALE_WRITE) {
            total.missing_faults().map(str::to_owned).collect()
        } else {
            vec![STALE_WRITE.to_owned()]
        };
        if missing.is_empty() {
            return Ok(None);
        }

        if missing != self.previous {
            self.previous.clone_from(&missing);
            self.attempts = 0;
        }
        if self.attempts == MAX_ATTEMPTS {
            return Err(format!("{MAX_ATTEMPTS} schedules never met: {}", missing.join(", ")));
        }
        self.attempts += 1;
        Ok(Some(missing))
    }
}
