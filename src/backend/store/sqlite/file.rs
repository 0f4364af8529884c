//! Runs one statement at a time on the database file.
//!
//! No transaction spans an `await`, so a blocked runtime never keeps other processes out.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    path::{self, Path, PathBuf},
    time::Duration,
};

use futures::FutureExt;
use sqlx::{
    ConnectOptions, Connection, Error, Execute, Executor, Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteRow, SqliteSynchronous},
};
use tokio::{sync::MutexGuard, time::sleep};

use super::error::{Cause, has, is_moved};
use crate::{
    backend::store::{
        connections::{Checkout, Connections},
        demand::Urgency,
        pool::{Borrowed, SharedPool},
    },
    runtime::{Clock, Moment, Mutex, lookup_timer::LookupTimer},
    types::OwnerId,
};

/// SQLite's own waiting backs off to 100 ms, which lets a busy process starve the others.
const BUSY_TIMEOUT: Duration = Duration::from_millis(8);
/// Shorter than the client's timeouts, so that the error names the cause.
pub(super) const BUSY_LIMIT: Duration = Duration::from_millis(1_500);
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The [`Database::max_rows`] of the application's pool, for which sqlx buffers 50 rows by default.
pub(super) const POOL_ROWS: usize = 48;
pub(super) const PRIVATE_ROWS: usize = 256;

pub(super) struct Database {
    pub(super) connections: Connections<Sqlite>,
    pub(super) path: PathBuf,
    /// The path to inspect. That of a pool is absolute, because its connections outlast a change of directory.
    location: PathBuf,
    /// Queues this client's statements in order.
    turn: tokio::sync::Mutex<Pace>,
    /// The latest file at `path`. `None` until one has been found.
    file: Mutex<Option<KnownFile>>,
}

#[derive(Clone, Copy)]
struct KnownFile {
    /// Zero while the file is missing.
    id: u64,
    /// When this client noticed that it replaced another file.
    replaced: Option<Moment>,
}

#[derive(Default)]
struct Pace {
    /// The next statement pauses until then.
    not_before: Moment,
    /// Whether a statement has given up on a locked database since the latest successful write.
    has_given_up: bool,
}

pub(super) struct Turn<'a> {
    database: &'a Database,
    pace: MutexGuard<'a, Pace>,
    /// When the caller of the next statement began to wait.
    pub(super) requested: Moment,
}

impl Database {
    pub(super) fn private(path: PathBuf) -> Self {
        let options = SqliteConnectOptions::new().filename(&path).busy_timeout(BUSY_TIMEOUT);
        // With a rollback journal, only `EXTRA` makes the latest commit durable.
        let options = options.synchronous(SqliteSynchronous::Extra);
        let options = options.row_buffer_size(PRIVATE_ROWS + 2);
        let options = options.disable_statement_logging();
        let connect = move || {
            let options = options.clone();
            async move { options.connect().await }.boxed()
        };
        Self::new(Connections::private(Box::new(connect), LookupTimer::default()), path)
    }

    pub(super) fn shared(pool: SqlitePool) -> Self {
        let path = pool.connect_options().get_filename().to_owned();
        Self::new(Connections::Shared(SharedPool::new(pool)), path)
    }

    fn new(connections: Connections<Sqlite>, path: PathBuf) -> Self {
        let location = match connections {
            Connections::Shared(_) => path::absolute(&path).unwrap_or_else(|_| path.clone()),
            // Private connections follow a relative path, so their file has to as well.
            Connections::Private(_) => path.clone(),
        };
        Self {
            connections,
            path,
            location,
            turn: tokio::sync::Mutex::default(),
            file: Mutex::default(),
        }
    }

    /// The most rows that a write may return. With more than sqlx buffers, the statement would keep
    /// the database locked until its caller is polled.
    pub(super) fn max_rows(&self) -> usize {
        match self.connections {
            Connections::Shared(_) => POOL_ROWS,
            Connections::Private(_) => PRIVATE_ROWS,
        }
    }

    pub(super) async fn turn(&self) -> Turn<'_> {
        let requested = Clock::System.now();
        Turn { database: self, pace: self.turn.lock().await, requested }
    }

    /// Returns when this client noticed that the file, and therefore any lock, was replaced.
    pub(super) fn replaced_at(&self) -> Option<Moment> {
        self.identify().ok();
        self.file.lock().and_then(|file| file.replaced)
    }

    /// Returns the ID of the file that the latest statement has found, if any.
    pub(super) fn file_id(&self) -> Option<u64> {
        self.file.lock().map(|file| file.id).filter(|id| *id != 0)
    }

    /// Creates an empty file, unless one exists. SQLite would not give the group write access.
    pub(super) fn create(&self) -> io::Result<()> {
        if matches!(self.connections, Connections::Shared(_)) || self.path.exists() {
            return Ok(());
        }

        // Closing the database itself would drop this process's locks on it.
        let empty = self.path.with_file_name(format!(".quorumlock-{}", OwnerId::random()));
        File::create_new(&empty)?;
        let linked = fs::hard_link(&empty, &self.path);
        fs::remove_file(&empty)?;

        match linked.or_else(|_| File::create_new(&self.path).map(drop)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Checks that [`create`](Self::create) would succeed.
    pub(super) fn check_directory(&self) -> io::Result<()> {
        #[cfg(unix)]
        if self.path.is_absolute()
            && let Some(directory) = self.path.parent()
        {
            rustix::fs::access(directory, rustix::fs::Access::WRITE_OK)?;
        }
        Ok(())
    }

    /// Returns the ID (on Unix, the inode) of the database file. If the ID has changed, records the
    /// time, from which locks are refused until those in the old file would have expired.
    ///
    /// An open connection keeps using a deleted or replaced file, so it must not be reused once the
    /// ID has changed.
    fn identify(&self) -> sqlx::Result<u64> {
        let metadata = self.location.metadata();
        // The file that earlier calls have found, if any.
        let mut known = self.file.lock();

        // With the application's pool, an inaccessible file does not count as replaced, because open
        // connections still work after the process has dropped its privileges.
        let is_inaccessible =
            metadata.as_ref().is_err_and(|error| error.kind() != ErrorKind::NotFound);
        let keeps_known_file =
            is_inaccessible && matches!(self.connections, Connections::Shared(_));

        // A missing file has the ID 0, so a deletion also counts as a replacement.
        let id = metadata.as_ref().map_or_default(file_id);
        let has_other_id = known.is_some_and(|old| old.id != id);
        if has_other_id && !keeps_known_file {
            *known = Some(KnownFile { id, replaced: Some(Clock::System.now()) });
            if let Connections::Shared(pool) = &self.connections {
                pool.discard_idle();
            }
        } else if known.is_none() && metadata.is_ok() {
            // This client has found the file for the first time.
            *known = Some(KnownFile { id, replaced: None });
        }

        match metadata {
            Ok(_) => Ok(id),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(self.not_found(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// The error for a missing file. It counts as [`Cause::Missing`] if a client may create the file.
    fn not_found(&self, error: io::Error) -> Error {
        if self.path.is_symlink() {
            // The target is not created, because it may be on a volume that is not mounted.
            let cause = "the path is a symbolic link to a missing file; mount or create that file";
            Error::Configuration(cause.into())
        } else if self.path.parent().is_some_and(Path::is_dir) {
            Error::RowNotFound
        } else {
            error.into()
        }
    }

    /// Runs a statement once, on a connection to the current file.
    async fn fetch<'q>(
        &self,
        query: impl Execute<'q, Sqlite> + 'q,
    ) -> sqlx::Result<Vec<SqliteRow>> {
        let mut checkout = match &self.connections {
            Connections::Shared(pool) => {
                // The pool's options decide whether a missing file is an error.
                self.identify().ok();
                Checkout::Shared(borrow(pool).await?)
            }
            private @ Connections::Private(_) => {
                private.checkout(self.identify()?, Urgency::Normal).await?
            }
        };
        let rows = checkout.connection().fetch_all(query).await;

        if let Checkout::Shared(borrowed) = &mut checkout {
            // A connection that was in use when the file was replaced still has the old one.
            borrowed.is_reusable = !rows.as_ref().is_err_and(is_moved);
        }
        // SQLite silently opens a file read-only, so a connection would outlast a change of permissions.
        if rows.is_ok() || has(&rows, Cause::Busy) || has(&rows, Cause::Constraint) {
            checkout.keep();
        }
        rows
    }
}

impl Turn<'_> {
    pub(super) fn note_write(&mut self) {
        self.pace.has_given_up = false;
    }

    /// Runs a statement, and repeats it while another connection has locked the database. After
    /// [`BUSY_LIMIT`], gives up and returns the busy error.
    pub(super) async fn fetch<'q, E>(
        &mut self,
        query: impl Fn() -> E,
    ) -> sqlx::Result<Vec<SqliteRow>>
    where
        E: Execute<'q, Sqlite> + 'q,
    {
        let Self { database, pace, requested } = self;
        let now = || Clock::System.now();
        // The previous statement has scheduled a gap, in which other processes can lock the database.
        let pause = pace.not_before.since(now());

        // If an earlier statement has given up, the time that this one has spent queued counts towards
        // the limit, because a full wait for each queued statement would exceed the client's timeout.
        let waiting_since = if pace.has_given_up { *requested } else { now() };
        let deadline = waiting_since.plus(BUSY_LIMIT);

        if pause >= MIN_PAUSE {
            sleep(pause).await;
        }

        loop {
            let started = now();
            let rows = database.fetch(query()).await;
            let is_busy = has(&rows, Cause::Busy);
            if is_busy && now() < deadline {
                sleep(MIN_PAUSE).await;
                continue;
            }

            if is_busy {
                pace.has_given_up = true;
            }
            // Schedule the next gap as a sixteenth of this attempt's duration, so that it is longer
            // on a slow disk.
            pace.not_before = now().plus(now().since(started).div_f64(16.0));
            return rows;
        }
    }
}

/// Takes a connection from the application's pool, in a task that outlives a cancelled caller.
///
/// If sqlx were interrupted, it would close the connection, and with it the application's temporary
/// tables or in-memory database.
#[expect(clippy::disallowed_methods, reason = "the pool's `acquire_timeout` bounds the task")]
async fn borrow(pool: &SharedPool<Sqlite>) -> sqlx::Result<Borrowed<Sqlite>> {
    let reservation = pool.reserve().await?;
    let task = tokio::spawn(async move {
        let mut borrowed = reservation.acquire().await?;
        // Fails if the application has left a transaction open, in which a write would not be committed.
        borrowed.connection.begin_with("BEGIN").await?.commit().await?;
        Ok(borrowed)
    });
    task.await.unwrap_or(Err(Error::WorkerCrashed))
}

#[cfg(unix)]
fn file_id(file: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(file)
}

/// Elsewhere, an open file cannot be deleted.
#[cfg(not(unix))]
fn file_id(_: &Metadata) -> u64 {
    1
}
