//! The periodic reads of many jobs or locks.

use std::time::Duration;

use futures::TryFutureExt;

use super::{
    connection::text,
    pool::Call,
    session::Session,
    sql::{Bytea, from_hex},
};
use crate::{
    backend::{
        batches::{ReadFailed, by_job, read_in_batches, state_keys},
        interface::{PolledLock, States},
    },
    types::Record,
};

/// The number of rows that one statement looks up.
const BATCH_SIZE: usize = 1_000;

impl Session {
    pub(super) async fn poll_jobs(&self, names: &[String]) -> Vec<Option<States>> {
        let keys = state_keys(names, |kind, name| self.key(kind, name));
        by_job(read_in_batches(&keys, BATCH_SIZE, |keys| self.read_records(keys)).await)
    }

    pub(super) async fn poll_locks(&self, names: &[String]) -> Vec<Option<PolledLock>> {
        let read = |names| self.holders(names).map_err(|_| ReadFailed);
        let holders = read_in_batches(names, BATCH_SIZE, read).await;
        holders.into_iter().map(|holders| Some(PolledLock::of(holders.ok()?.pop()))).collect()
    }

    async fn read_records(&self, keys: &[Bytea]) -> Result<Vec<Option<Record>>, ReadFailed> {
        let literals: Vec<_> = keys.iter().map(Bytea::to_string).collect();
        let sql = format!(
            "SELECT number - 1, encode(value, 'hex') FROM unnest(ARRAY[{}]) WITH ORDINALITY page (name, number)
            JOIN quorumlock.records USING (name) WHERE expires_at > now()",
            literals.join(",")
        );

        let mut records = vec![None; keys.len()];
        for row in self.rows(Call::new(sql)).await.or(Err(ReadFailed))? {
            let record = Record::parse(&from_hex(text(&row, 1)), Duration::MAX);
            let index: usize = text(&row, 0).parse().or(Err(ReadFailed))?;
            *records.get_mut(index).ok_or(ReadFailed)? = Some(record);
        }
        Ok(records)
    }
}
