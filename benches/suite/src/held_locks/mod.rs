//! Measures how many locks one client can acquire and keep when the backend's storage is slow.
//!
//! A [`client`] process starts its own server, so that both inherit the [`slow_flush`] delay.

use std::{env, process::Command};

use self::slow_flush::SlowFlush;
use crate::{
    child::Running,
    dataset::{Dataset, Metric, OURS},
    error::Failure,
    plan::Plan,
    postgres, stores,
    support::{mysql, process::mortal_command},
};

pub mod client;
mod slow_flush;

pub const NAME: &str = "held-locks";
pub const GRANTED: Metric = Metric::new("locks granted", "");
pub const LAST_GRANT: Metric = Metric::new("time to the last grant", "s");
pub const LOST: Metric = Metric::new("held locks lost", "");
pub const FLUSHES: Metric = Metric::new("delayed flushes", "");

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Sqlite,
    MySql,
    Postgres,
    #[cfg(feature = "etcd")]
    Etcd,
    Redis,
}

impl Backend {
    pub const ALL: &[Self] = &[
        Self::Sqlite,
        Self::MySql,
        Self::Postgres,
        #[cfg(feature = "etcd")]
        Self::Etcd,
        Self::Redis,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Sqlite => stores::SQLITE,
            Self::MySql => stores::MYSQL,
            Self::Postgres => "PostgreSQL",
            #[cfg(feature = "etcd")]
            Self::Etcd => "etcd, 3 members",
            Self::Redis => "Redis, no persistence",
        }
    }

    /// Adds the delay to `command`, or returns the reason to skip this backend.
    fn prepare(self, command: &mut Command) -> Result<SlowFlush, Failure> {
        match self {
            Self::MySql if mysql::find_binary().is_none() => Err("it is not installed".into()),
            Self::Postgres if postgres::server::binary().is_none() => {
                Err("it is not installed".into())
            }
            #[cfg(feature = "etcd")]
            Self::Etcd => SlowFlush::trace_etcd(command),
            _ => SlowFlush::preload(command),
        }
    }
}

pub fn run(plan: Plan, data: &mut Dataset) {
    for backend in plan.settings(Backend::ALL).iter().copied() {
        if let Err(reason) = measure(plan, data, backend) {
            eprintln!("skipping {NAME} on {}, because {reason}", backend.name());
        }
    }
}

fn measure(plan: Plan, data: &mut Dataset, backend: Backend) -> Result<(), Failure> {
    let (acquire_seconds, hold_seconds) = match plan {
        Plan::Full => ("30", "60"),
        // A loss takes up to one TTL to show.
        Plan::Quick => ("3", "11"),
        Plan::Smoke => ("1", "1"),
    };
    let mut command = mortal_command(env::current_exe().expect("this program"));
    let slow_flush = backend.prepare(&mut command)?;
    let arguments = [client::MODE, backend.name(), acquire_seconds, hold_seconds];
    let mut child = Running::start_with(command, &arguments);

    child.ready();
    slow_flush.start();
    child.go();
    let samples = [GRANTED, LAST_GRANT, LOST].map(|metric| (metric, child.line()));
    let flushes = slow_flush.count();
    // Wait for the child to stop its server.
    child.rest();

    // A server can bypass the delay, for example with `O_DSYNC` or a statically linked libc.
    if flushes == 0 && backend != Backend::Redis {
        return Err("none of its flushes was delayed".into());
    }
    for (metric, sample) in samples {
        data.add(NAME, backend.name(), metric, OURS, sample.parse().expect("a number"));
    }
    data.add(NAME, backend.name(), FLUSHES, OURS, flushes as f64);
    Ok(())
}
