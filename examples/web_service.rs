//! A replicated axum service with fenced transfers, a leader task, a scheduled job, readiness and
//! metrics endpoints, and graceful shutdown.
//!
//! Start any number of replicas, each with its own `LISTEN` address. `LOCK_URL` names Redis
//! servers, or PostgreSQL with the `postgres` feature.
//! The service creates its tables and three accounts, so use an empty database.
//!
//! ```sh
//! export LOCK_URL=redis://localhost DATABASE_URL=postgres://localhost/bank
//! LISTEN=127.0.0.1:3000 cargo run --features metrics,sqlx --example web_service
//!
//! curl localhost:3000/transfers --json '{"id": 1, "from": 1, "to": 2, "amount": 70}'
//! curl localhost:3000/balances
//! curl localhost:3000/ready
//! curl localhost:3000/metrics
//! ```
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the example prints its log")]
use std::{
    collections::BTreeMap,
    env,
    error::Error,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Json, Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use quorumlock::{
    FencedGuard, FencingToken, LockOptions, Locker, RunError, Schedule,
    fenced::sqlx::{CheckError, MIGRATION, begin},
};
use sqlx::{PgConnection, PgPool, postgres::PgConnectOptions};
use tokio::{
    net::TcpListener,
    signal,
    task::{JoinError, JoinSet},
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Level;

/// How long a crashed or paused replica keeps its locks.
const TTL: Duration = Duration::from_secs(3);
/// How long a request waits for the lock, for HTTP clients that give up after 1 s. With a longer
/// wait, a busy lock would only serve requests whose clients have left. They retry after a 503.
const REQUEST_WAIT: Duration = Duration::from_millis(800);
/// Bounds each step under a lock. A step that waits for a lost reply would keep its lock forever.
const MAX_STEP: Duration = Duration::from_secs(10);
const AUDIT_PERIOD: Duration = Duration::from_secs(5);
/// How long all parts get to finish their work after a signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(25);
const OUTBOX_POLL: Duration = Duration::from_millis(500);

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
    CREATE TABLE IF NOT EXISTS transfers
        (id bigint PRIMARY KEY, payer bigint, payee bigint, amount bigint);
    CREATE TABLE IF NOT EXISTS outbox (transfer bigint PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS audits (scheduled timestamptz PRIMARY KEY, total bigint);
    INSERT INTO accounts VALUES (1, 1000), (2, 1000), (3, 1000) ON CONFLICT DO NOTHING;";

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

#[derive(Clone)]
struct App {
    locker: Locker,
    /// Whether the lock servers have been available at some time.
    has_been_ready: Arc<AtomicBool>,
    pool: PgPool,
    /// Critical sections in progress, including those whose client has disconnected.
    tasks: TaskTracker,
}

#[tokio::main]
pub(crate) async fn main() -> Outcome {
    // The library reports lost locks and cancelled work through `tracing`.
    tracing_subscriber::fmt().with_writer(io::stderr).with_max_level(Level::WARN).init();
    let setting = |name: &str| env::var(name).map_err(|error| format!("{name}: {error}"));
    let metrics = PrometheusBuilder::new().install_recorder()?;
    #[allow(clippy::disallowed_methods, reason = "this task runs until the process ends")]
    tokio::spawn(limit_memory(metrics.clone()));
    // The service starts even if the lock servers are down. `/ready` fails until they are up.
    let locker = Locker::builder().urls(&setting("LOCK_URL")?).ttl(TTL).connect_lazy()?;
    let pool = open_database(&setting("DATABASE_URL")?).await?;
    let tasks = TaskTracker::new();

    let router = Router::new()
        .route("/transfers", post(transfer))
        .route("/balances", get(balances))
        .route("/ready", get(ready))
        .route("/metrics", get(async move || metrics.render()))
        .with_state(App {
            locker: locker
                .with_options(LockOptions::new().wait_timeout(REQUEST_WAIT).max_hold(MAX_STEP)),
            has_been_ready: Arc::default(),
            pool: pool.clone(),
            tasks: tasks.clone(),
        });
    let listener = TcpListener::bind(setting("LISTEN")?).await?;
    println!("listening on {}", listener.local_addr()?);

    // Once `stop` is cancelled, each part finishes its current work and starts no more.
    let signal = shutdown_signal()?;
    let stop = CancellationToken::new();
    let mut parts = JoinSet::new();
    parts.spawn(serve(listener, router, tasks, stop.clone()));
    parts.spawn(relay_outbox(locker.clone(), pool.clone(), stop.clone()));
    parts.spawn(schedule_audits(locker.clone(), pool, stop.clone()));

    // Run until a signal arrives, or a part fails.
    let mut results = Vec::new();
    tokio::select! {
        () = signal => {}
        result = parts.join_next() => results.extend(result),
    }

    stop.cancel();
    let drain = async {
        while let Some(result) = parts.join_next().await {
            results.push(result);
        }
    };
    let in_time = timeout(DRAIN_TIMEOUT, drain).await;
    // This cancels any work that is still running, and names it in a warning.
    locker.shutdown().await;

    for result in results {
        result??;
    }
    Ok(in_time?)
}

async fn serve(
    listener: TcpListener,
    router: Router,
    tasks: TaskTracker,
    stop: CancellationToken,
) -> Outcome {
    axum::serve(listener, router).with_graceful_shutdown(stop.cancelled_owned()).await?;
    // axum does not wait for the tasks of clients that have disconnected.
    tasks.close();
    tasks.wait().await;
    Ok(())
}

async fn open_database(url: &str) -> sqlx::Result<PgPool> {
    // A replica that pauses inside a transaction keeps its row locks, including the one on the
    // fence. `begin` limits that to 30 s, which would outlast this service's short TTL.
    let options = url
        .parse::<PgConnectOptions>()?
        .options([("idle_in_transaction_session_timeout", TTL.as_millis())]);
    let pool = PgPool::connect_with(options).await?;

    // Replicas may start together, and concurrent `CREATE TABLE` statements conflict.
    let mut transaction = pool.begin().await?;
    for sql in ["SELECT pg_advisory_xact_lock(1)", MIGRATION, SCHEMA] {
        sqlx::raw_sql(sql).execute(&mut *transaction).await?;
    }
    transaction.commit().await?;
    Ok(pool)
}

/// Returns a future that completes on Ctrl-C or a termination request.
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = signal::ctrl_c() => {}
        }
    })
}

/// The recorder keeps every sample until it is scraped, or until this drains them.
async fn limit_memory(metrics: PrometheusHandle) {
    loop {
        sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

/// Keeps a misconfigured replica out of the load balancer. A later outage of the lock servers affects
/// all replicas, so failing then would also stop the requests that need no lock.
async fn ready(State(app): State<App>) -> StatusCode {
    if app.locker.is_ready() {
        app.has_been_ready.store(true, Ordering::Relaxed);
    }
    if app.has_been_ready.load(Ordering::Relaxed) {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

async fn balances(State(app): State<App>) -> Result<Json<BTreeMap<i64, i64>>, AppError> {
    let rows = sqlx::query_as("SELECT id, balance FROM accounts").fetch_all(&app.pool).await?;
    Ok(Json(rows.into_iter().collect()))
}

#[derive(Clone, Copy, serde::Deserialize)]
struct Transfer {
    /// An idempotency key, chosen by the client. A request that fails with a server error may have
    /// committed, so the client retries it with the same ID.
    id: i64,
    from: i64,
    to: i64,
    amount: u32,
}

async fn transfer(State(app): State<App>, Json(transfer): Json<Transfer>) -> Result<(), AppError> {
    let App { locker, pool, tasks, .. } = app;
    let critical_section = async move {
        locker.run("ledger", async |guard| apply(&pool, transfer, guard.token()).await).await
    };
    // axum drops a handler when its client disconnects. A spawned task keeps running.
    tasks.spawn(critical_section).await?
}

/// Moves the money in one transaction, unless `token` is stale. Repeating a transfer with the same
/// ID succeeds without moving it again, so clients can retry safely.
async fn apply(pool: &PgPool, transfer: Transfer, token: FencingToken) -> Result<(), AppError> {
    let Transfer { id, from, to, amount } = transfer;
    let amount: i64 = amount.into();
    // Check the token before reading. This waits for any commit that an earlier holder still has in
    // flight, and fails if a later holder has already written.
    let mut transaction = begin(pool, "ledger", token).await?;

    let previous: Option<(i64, i64, i64)> =
        sqlx::query_as("SELECT payer, payee, amount FROM transfers WHERE id = $1")
            .bind(id)
            .fetch_optional(&mut *transaction)
            .await?;
    match previous {
        Some(previous) if previous == (from, to, amount) => return Ok(()),
        Some(_) => return Err(AppError::Invalid("the ID belongs to a different transfer")),
        None => {}
    }

    adjust(&mut transaction, from, amount.saturating_neg()).await?;
    adjust(&mut transaction, to, amount).await?;
    sqlx::query("INSERT INTO transfers VALUES ($1, $2, $3, $4)")
        .bind(id)
        .bind(from)
        .bind(to)
        .bind(amount)
        .execute(&mut *transaction)
        .await?;

    // The leader task sends a receipt for each transfer in the outbox.
    sqlx::query("INSERT INTO outbox VALUES ($1)").bind(id).execute(&mut *transaction).await?;
    Ok(transaction.commit().await?)
}

/// A read-modify-write, which stands for any logic that is only correct with one writer at a time.
async fn adjust(connection: &mut PgConnection, account: i64, change: i64) -> Result<(), AppError> {
    let balance: i64 = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1")
        .bind(account)
        .fetch_optional(&mut *connection)
        .await?
        .ok_or(AppError::Invalid("unknown account"))?;
    let balance = balance.saturating_add(change);
    if balance < 0 {
        return Err(AppError::Invalid("insufficient funds"));
    }
    sqlx::query("UPDATE accounts SET balance = $2 WHERE id = $1")
        .bind(account)
        .bind(balance)
        .execute(connection)
        .await?;
    Ok(())
}

/// Sends receipts while this replica leads. If leadership is lost, `lead_until` cancels the closure
/// and campaigns again.
async fn relay_outbox(locker: Locker, pool: PgPool, stop: CancellationToken) -> Outcome {
    let relay = async |term: &FencedGuard| -> Outcome {
        println!("became the leader with token {}", term.token());
        while !stop.is_cancelled() {
            let has_sent = timeout(MAX_STEP, send_receipt(&pool, term.token())).await??;
            if !has_sent {
                stop.run_until_cancelled(sleep(OUTBOX_POLL)).await;
            }
        }
        Ok(())
    };
    // After a failed step, the closure returns, so that another replica can lead.
    while !stop.is_cancelled() {
        let ended = locker.lead_until("outbox", DRAIN_TIMEOUT, stop.cancelled(), relay).await?;
        if let Some(Err(error)) = ended {
            eprintln!("cannot send receipts: {error:?}");
            stop.run_until_cancelled(sleep(OUTBOX_POLL)).await;
        }
    }
    Ok(())
}

/// Returns `false` if the outbox is empty. Each receipt has its own transaction, because sending a
/// backlog in one would exceed the idle timeout, and roll back every time.
async fn send_receipt(pool: &PgPool, token: FencingToken) -> Result<bool, CheckError> {
    const TAKE: &str =
        "DELETE FROM outbox WHERE transfer = (SELECT min(transfer) FROM outbox) RETURNING transfer";
    // Tokens of different locks are not comparable, so each lock has its own fence.
    let mut transaction = begin(pool, "outbox", token).await?;
    let transfer: Option<i64> = sqlx::query_scalar(TAKE).fetch_optional(&mut *transaction).await?;

    // Delivery is at least once: after a crash before the commit, the next leader resends it.
    if let Some(id) = transfer {
        println!("receipt for transfer {id}");
    }
    transaction.commit().await?;
    Ok(transfer.is_some())
}

async fn schedule_audits(locker: Locker, pool: PgPool, stop: CancellationToken) -> Outcome {
    let locker = locker.with_options(LockOptions::new().max_hold(MAX_STEP));
    let schedule = Schedule::every(AUDIT_PERIOD);
    let job = async |guard: &FencedGuard, at| audit(&pool, at, guard.token()).await;
    Ok(locker.schedule_until("audit", schedule, stop.cancelled(), job).await?)
}

/// The scheduled job. It only records the total, so an extra run is harmless.
async fn audit(pool: &PgPool, scheduled: SystemTime, token: FencingToken) -> Outcome {
    const RECORD: &str = "INSERT INTO audits SELECT to_timestamp($1), sum(balance) FROM accounts
        ON CONFLICT DO NOTHING";
    let seconds = scheduled.duration_since(UNIX_EPOCH)?.as_secs_f64();
    let mut transaction = begin(pool, "audit", token).await?;
    sqlx::query(RECORD).bind(seconds).execute(&mut *transaction).await?;
    Ok(transaction.commit().await?)
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error("{0}")]
    Invalid(&'static str),
    /// `Locker::run` uses this conversion if the lock cannot be acquired or is lost.
    #[error(transparent)]
    Lock(#[from] RunError),
    #[error(transparent)]
    Fence(#[from] CheckError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Invalid(why) => return (StatusCode::UNPROCESSABLE_ENTITY, why).into_response(),
            Self::Lock(_) | Self::Fence(_) | Self::Database(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Task(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        // The details can name internal hosts, so they only go to the log.
        eprintln!("request failed: {self}");
        status.into_response()
    }
}
