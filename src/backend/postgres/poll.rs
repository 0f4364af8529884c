//! The periodic reads of many jobs or locks.

use std::time::Duration;

use futures::FutureExt;

use super::{
    connection::text,
    pool::Call,
    session::Session,
    sql::{Bytea, from_hex},
};
use crate::{
    backend::{
        batches::{by_job, read_in_batches, state_keys},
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
        let read = |names| {
            self.holders(names).map(|holders| {
                Some(holders.ok()?.into_iter().map(PolledLock::of).map(Some).collect())
            })
        };
        read_in_batches(names, BATCH_SIZE, read).await
    }

    /// Returns `None` if the statement fails. Otherwise each entry is `Some`, and contains the record if it exists.
    async fn read_records(&self, keys: &[Bytea]) -> Option<Vec<Option<Option<Record>>>> {
        let literals: Vec<_> = keys.iter().map(Bytea::to_string).collect();
        let sql = format!(
            "SELECT number - 1, encode(value, 'hex') FROM unnest(ARRAY[{}]) WITH ORDINALITY page (name, number)
            JOIN quorumlock.records USING (name) WHERE expires_at > now()",
            literals.join(",")
        );

        let mut records = vec![Some(None); keys.len()];
        for row in self.rows(Call::new(sql)).await.ok()? {
            let record = Record::parse(&from_hex(text(&row, 1)), Duration::MAX);
            let index: usize = text(&row, 0).parse().ok()?;
            *records.get_mut(index)? = Some(Some(record));
        }
        Some(records)
    }
}
