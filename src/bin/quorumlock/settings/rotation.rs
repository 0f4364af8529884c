//! Rereads `password_file` for each new connection.

use std::{
    mem,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use quorumlock::{Credentials, LockerBuilder, internal::accepts_callback};
use tokio::task::spawn_blocking;

use super::config::Config;

struct PasswordFile {
    config: Config,
    /// Stays in use while the file is unreadable or empty, as during its replacement.
    latest: String,
    is_unreadable: bool,
}

/// Adds a credentials callback where possible. `password` is the file's content at startup.
pub(super) fn apply(
    builder: LockerBuilder,
    nodes: &[String],
    config: &Config,
    password: &str,
) -> LockerBuilder {
    // A pipe can only be read once.
    let can_reread = config.password_file.as_deref().is_some_and(Path::is_file);
    if !can_reread || !nodes.iter().all(|url| accepts_callback(url)) {
        return builder;
    }

    let file =
        PasswordFile { config: config.clone(), latest: password.to_owned(), is_unreadable: false };
    let file = Arc::new(Mutex::new(file));
    builder.credentials(move |_| {
        let file = Arc::clone(&file);
        async {
            spawn_blocking(move || file.lock().unwrap_or_else(PoisonError::into_inner).read()).await
        }
    })
}

impl PasswordFile {
    fn read(&mut self) -> Credentials {
        let read = self.config.password();
        let was_unreadable = mem::replace(&mut self.is_unreadable, read.is_err());
        match read {
            Ok(password) => self.latest = password,
            Err(_) if was_unreadable => {}
            Err(failure) => tracing::warn!("{}; using the previous password", failure.why),
        }
        Credentials::password(&self.latest)
    }
}
