//! Shortens a quarantine on an operator's word that no long TTL is in use.
//!
//! After a restart or failover, the server is *quarantined*: it grants no new locks for as long as
//! the longest TTL that clients have recorded in its state row.
//!
//! 1. Refuse if the server is not quarantined, or stores a lock with a long TTL.
//! 2. Probe, which starts the quarantine if no client has noticed the restart or failover yet.
//! 3. Shorten the quarantine and the recorded TTL, and wait for the locks with short TTLs to expire.
//!
//! The quarantine keeps its start, and no TTL is raised to the requested one. A client that records
//! its long TTL again therefore only undoes step 3.

use std::time::Duration;

use sqlx::MySqlConnection;
use tokio::time::{sleep, timeout};

use super::{MySqlStore, entries::execute_with_retries, sql, state};
use crate::{
    backend::{
        admit::{AdmitError, FleetAdmission},
        store::{
            contract::Store,
            error::StoreError,
            key::lock_name,
            profile::Probe,
            row::{ttl_ms, unsigned},
        },
    },
    types::{DEFAULT_TTL, NodeName, ticket::DETACHED},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn prepare(
    store: MySqlStore,
    ttl: Duration,
) -> Result<FleetAdmission, AdmitError> {
    let request = Request { store, ttl: ttl.max(DEFAULT_TTL) };
    let left = request.remaining_quarantine().await?;
    if left.is_zero() {
        let reason = "the server is not quarantined, so there is nothing to admit";
        return Err(AdmitError::Unsupported { reason });
    }

    request.check_no_long_locks().await?;
    let saved = request.recorded_ttl().await?.saturating_sub(request.ttl);
    let wait = left.saturating_sub(saved);
    Ok(FleetAdmission { unreachable: Vec::new(), wait, apply: Box::pin(request.apply()) })
}

struct Request {
    store: MySqlStore,
    ttl: Duration,
}

impl Request {
    async fn apply(self) -> Result<(), AdmitError> {
        let result = self.admit().await;
        timeout(CALL_TIMEOUT, self.store.close()).await.ok();
        result
    }

    /// Shortens the quarantine to the requested TTL, and waits for its end.
    async fn admit(&self) -> Result<(), AdmitError> {
        self.check_no_long_locks().await?;
        // Recording a TTL probes the server, which starts any quarantine that is due.
        self.record_ttl(DEFAULT_TTL).await?;
        self.shorten_quarantine().await?;

        // A lock with a long TTL may have been granted since the first check. If so, record its TTL
        // again before failing, so that the next quarantine covers it.
        let rechecked = self.check_no_long_locks().await;
        if let Err(AdmitError::Held { ttl, .. }) = rechecked {
            self.record_ttl(ttl).await?;
        }
        rechecked?;

        self.wait_out_quarantine().await
    }

    /// Limits both the length of the quarantine and the recorded TTL to the requested TTL.
    async fn shorten_quarantine(&self) -> Result<(), AdmitError> {
        // `SHORTEN` matches no row unless the server is still the confirmed, writable primary.
        let ms = ttl_ms(self.ttl);
        let shorten = self.store.server.run((), move |connection, _, _, ()| {
            let query = move || sqlx::query(sql::SHORTEN).bind(ms).bind(ms).bind(ms);
            Box::pin(async move { execute_with_retries(connection, query).await.map(Ok) })
        });
        if self.call(shorten).await?.rows_affected() == 0 {
            return Err(self.changed());
        }
        Ok(())
    }

    /// Sleeps until the shortened quarantine has ended. Fails if it was lengthened meanwhile.
    async fn wait_out_quarantine(&self) -> Result<(), AdmitError> {
        let quarantine = self.remaining_quarantine().await?;
        sleep(quarantine.min(self.ttl)).await;

        // A client with a longer TTL may have lengthened the quarantine again. A small remainder
        // does not imply that, because `SHORTEN` allows slightly more than the TTL.
        let left = self.remaining_quarantine().await?;
        if left <= Duration::from_secs(1) {
            sleep(left).await;
            return Ok(());
        }

        let ttl = self.recorded_ttl().await?;
        if ttl > self.ttl {
            return Err(AdmitError::TtlInUse { node: NodeName::new(&self.store.name), ttl });
        }
        Err(self.changed())
    }

    async fn recorded_ttl(&self) -> Result<Duration, AdmitError> {
        let read = self.store.server.run((), |connection, _, _, ()| {
            let query = sqlx::query_scalar(sql::LONGEST_TTL);
            Box::pin(async move { query.fetch_one(connection).await.map(Ok) })
        });
        Ok(Duration::from_millis(unsigned(self.call(read).await?)))
    }

    /// Fails if the tables are missing, or a lock has a longer TTL than the requested one.
    async fn check_no_long_locks(&self) -> Result<(), AdmitError> {
        let ttl = self.ttl;
        let find = self.store.server.run((), move |connection, _, _, ()| {
            Box::pin(async move { find_obstacle(connection, ttl).await.map(Ok) })
        });
        self.call(find).await?.map_or(Ok(()), Err)
    }

    /// Returns the rest of the quarantine, and writes nothing.
    async fn remaining_quarantine(&self) -> Result<Duration, AdmitError> {
        self.probe(Probe { is_read_only: true, ..Probe::default() }).await
    }

    /// Records a TTL in the state row, and starts any quarantine that is due.
    async fn record_ttl(&self, longest_ttl: Duration) -> Result<(), AdmitError> {
        self.probe(Probe { longest_ttl, ..Probe::default() }).await.map(drop)
    }

    async fn probe(&self, probe: Probe) -> Result<Duration, AdmitError> {
        let remaining = async {
            match self.store.probe(&probe).await {
                Err(StoreError::Quarantined(left)) => Ok(left),
                result => result.map(|_| Duration::ZERO),
            }
        };
        self.call(remaining).await
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, AdmitError> {
        let cause = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no reply within {CALL_TIMEOUT:?}"),
        };
        Err(AdmitError::Node { node: NodeName::new(&self.store.name), cause })
    }

    fn changed(&self) -> AdmitError {
        AdmitError::Changed { node: NodeName::new(&self.store.name) }
    }
}

/// Finds missing tables, or a lock under any key prefix whose TTL exceeds `ttl`.
async fn find_obstacle(
    connection: &mut MySqlConnection,
    ttl: Duration,
) -> sqlx::Result<Option<AdmitError>> {
    if state::check_tables(connection).await?.is_none() {
        return Ok(Some(AdmitError::NoFleet));
    }

    let query = sqlx::query_as::<_, (Vec<u8>, i64)>(sql::LONG_LOCK);
    let query = query.bind(ttl_ms(ttl)).bind(format!("{DETACHED}%"));
    let Some((key, ms)) = query.fetch_optional(connection).await? else { return Ok(None) };
    let key = String::from_utf8_lossy(&key);
    let lock = Some(lock_name(&key).unwrap_or(&key).to_owned());
    Ok(Some(AdmitError::Held { lock, ttl: Duration::from_millis(unsigned(ms)) }))
}
