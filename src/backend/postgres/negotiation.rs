//! Connects to one address. As in libpq, `sslmode=prefer` retries without TLS if the encrypted attempt is rejected.

use std::{
    error::Error as _,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{StreamExt, stream};
use tokio_postgres::{
    Client, Config, Error, SimpleQueryMessage, Socket,
    config::SslMode,
    tls::{MakeTlsConnect, TlsConnect},
};

use super::{
    connection::{Connection, describe, text},
    libpq::tls::Tls,
};
use crate::{backend::certificate_advice::advise_ca, runtime::race::Progress, types::Remedy};

pub(super) const READ_ONLY: &str = "database does not allow writes; use the primary's address, or turn off \
    default_transaction_read_only";
const NEEDS_RUSTLS: &str = "the server offers TLS, which this program cannot use; enable quorumlock's \
    `rustls` feature, or add sslmode=disable to send the password and all data unencrypted";

pub(super) struct Opened {
    pub(super) connection: Connection,
    pub(super) is_read_only: bool,
}

pub(super) struct Refusal {
    pub(super) cause: String,
    /// `Rejected` if the credentials, database name or TLS settings are wrong, as opposed to the server being down.
    pub(super) progress: Progress,
}

/// Opens a connection, and reports whether its sessions are read-only by default.
///
/// Such a server is an error unless `accepts_read_only` is set. A standby is always an error.
pub(super) async fn open(
    mut config: Config,
    tls: &Tls,
    accepts_read_only: bool,
) -> Result<Opened, Refusal> {
    // Record whether a TLS handshake starts. If none does, a retry without TLS would only repeat the first
    // attempt.
    let has_started = Arc::new(AtomicBool::new(false));
    let handshake = || Observed { inner: tls.handshake(), has_started: Arc::clone(&has_started) };
    let (client, mut connection) = match config.connect(handshake()).await {
        Ok(opened) => opened,
        Err(_) if !cfg!(feature = "rustls") && has_started.load(Ordering::Relaxed) => {
            return Err(Refusal { cause: NEEDS_RUSTLS.to_owned(), progress: Progress::Rejected });
        }
        Err(first) if can_fall_back(&config, &first) && has_started.load(Ordering::Relaxed) => {
            config.ssl_mode(SslMode::Disable);
            let opened = config.connect(handshake()).await.map_err(|second| Refusal {
                cause: format!("{}; without TLS: {}", describe(&first), describe(&second)),
                progress: progress(&first).min(progress(&second)),
            })?;
            let cause = hide_password(describe(&first), &config);
            tracing::warn!(%cause, "connected without TLS, because the encrypted attempt failed; sslmode=require prevents this");
            opened
        }
        Err(error) => return Err(refusal(&error)),
    };

    // tokio-postgres has a check of its own, but Pgpool-II can send that query to a standby.
    // This one also consumes login warnings, which would otherwise fail the first transaction.
    let is_read_only = check_read_only(&client, &mut connection).await?;
    if is_read_only && !accepts_read_only {
        return Err(Refusal { cause: READ_ONLY.to_owned(), progress: Progress::Accepted });
    }
    let messages = stream::poll_fn(move |cx| connection.poll_message(cx)).boxed();
    Ok(Opened { connection: Connection { client, messages }, is_read_only })
}

/// Returns whether the session is read-only. Fails on a standby. Polling `connection` performs the client's I/O.
async fn check_read_only(client: &Client, connection: impl Future) -> Result<bool, Refusal> {
    // Pgpool-II sends a query of several statements to the primary, whatever its settings say.
    let query = "SET LOCAL lock_timeout = 1000; \
        SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::bool";
    let unavailable =
        |cause: &str| Refusal { cause: cause.to_owned(), progress: Progress::Accepted };
    let response = tokio::select! {
        biased;
        response = client.simple_query(query) => response.map_err(|error| refusal(&error))?,
        _ = connection => return Err(unavailable("connection closed")),
    };

    let is_in_recovery = !is_false(&response, 0);
    let is_read_only = !is_false(&response, 1);
    if is_in_recovery {
        return Err(unavailable(
            "database is a standby, and does not allow writes; use the primary's address",
        ));
    }
    Ok(is_read_only)
}

fn is_false(response: &[SimpleQueryMessage], column: usize) -> bool {
    response
        .iter()
        .any(|message| matches!(message, SimpleQueryMessage::Row(row) if text(row, column) == "f"))
}

/// Whether the handshake or the authentication may have failed, in a mode that permits plaintext.
fn can_fall_back(config: &Config, error: &Error) -> bool {
    // PgBouncer reports all errors in class 08.
    let class = error.code().and_then(|state| state.code().get(..2));
    config.get_ssl_mode() == SslMode::Prefer && matches!(class, None | Some("28" | "08"))
}

/// Servers quote the user name, which can be `user:password` with the colon escaped by mistake.
pub(super) fn hide_password(cause: String, config: &Config) -> String {
    let Some((user, _)) = config.get_user().and_then(|user| user.split_once(':')) else {
        return cause;
    };
    let Some((start, _)) = cause.split_once(&format!("\"{user}:")) else { return cause };
    format!(
        "{start}\"{user}:...\" (login refused; the rest is omitted, because the user name may contain a password)"
    )
}

fn refusal(error: &Error) -> Refusal {
    let cause = advise_ca(
        describe(error),
        &format!("sslrootcert, ~/.postgresql/root.crt or {}", Remedy::CaOption),
    );
    Refusal { cause, progress: progress(error) }
}

fn progress(error: &Error) -> Progress {
    if is_misconfigured(error) {
        return Progress::Rejected;
    }
    let cause = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    cause.map_or(Progress::Accepted, Progress::of_io)
}

fn is_misconfigured(error: &Error) -> bool {
    if let Some(error) = error.as_db_error() {
        // Invalid authorization, an unknown database, or an access rule violation.
        let has_known_class = matches!(error.code().code().get(..2), Some("28" | "3D" | "42"));
        // PgBouncer uses one code for all errors.
        let message = error.message();
        return has_known_class
            || message.contains("authentication failed")
            || message.contains("no such");
    }

    let Some(source) = error.source() else { return false };
    source
        .downcast_ref::<io::Error>()
        .is_none_or(|error| error.kind() == io::ErrorKind::InvalidData)
}

/// Records whether the server agreed to TLS, which tokio-postgres does not report.
struct Observed<T> {
    inner: T,
    has_started: Arc<AtomicBool>,
}

impl<T: MakeTlsConnect<Socket>> MakeTlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type TlsConnect = Observed<T::TlsConnect>;
    type Error = T::Error;

    fn make_tls_connect(&mut self, domain: &str) -> Result<Self::TlsConnect, T::Error> {
        Ok(Observed {
            inner: self.inner.make_tls_connect(domain)?,
            has_started: Arc::clone(&self.has_started),
        })
    }
}

impl<T: TlsConnect<Socket>> TlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type Error = T::Error;
    type Future = T::Future;

    fn connect(self, stream: Socket) -> T::Future {
        self.has_started.store(true, Ordering::Relaxed);
        self.inner.connect(stream)
    }
}
