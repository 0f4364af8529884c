//! The commands that acquire a lock: `run`, `lead` and `cron`.

mod cron;
mod long_lived;
mod losses;
mod outages;
mod new_servers;
mod readers;
#[cfg(target_os = "linux")]
mod nesting;
