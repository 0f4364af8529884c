//! The environment variables of a search.
//!
//! | Variable | Effect |
//! |---|---|
//! | `DEPLOYMENT=a,b` | Runs only these deployments |
//! | `SECONDS_EACH=n` | Starts schedules for this long; by default, each deployment runs one |
//! | `SEED=n` | Sets the first seed; random by default |
//! | `FAULT=a,b` | Draws only these faults |

use std::{env, time::Duration};

pub(crate) struct Settings {
    pub(crate) deployments: Option<Vec<String>>,
    pub(crate) duration: Duration,
    pub(crate) seed: u64,
    pub(crate) faults: Vec<String>,
}

impl Settings {
    pub(crate) fn read() -> Self {
        let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
        let list = |name| env::var(name).ok().map(|text| text.split(',').map(Into::into).collect());
        Self {
            deployments: list("DEPLOYMENT"),
            duration: Duration::from_secs(number("SECONDS_EACH").unwrap_or(0)),
            seed: number("SEED").unwrap_or_else(|| crate::worker::clock() % 1_000_000_000),
            faults: list("FAULT").unwrap_or_default(),
        }
    }
}
