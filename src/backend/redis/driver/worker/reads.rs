//! Sends the [queued reads](crate::backend::redis::driver::reads).

use std::slice;

use tokio::time::Instant;

use super::Worker;
use crate::{
    backend::redis::driver::reads::{MIN_BATCH, Read, await_reply},
    runtime::due_after,
    types::NodeFailure,
};

impl Worker {
    /// Sends the queued reads.
    pub(super) fn send_queued_reads(&mut self) {
        // A read from an unresponsive node would only delay the caller.
        if let Some(unavailable) = self.connection.unavailable() {
            return self.reads.fail_queued(&unavailable);
        }

        while self.reads.has_queued() {
            let reads = self.reads.take_next();
            // A read bypasses the queue of calls, which may contain the lock's release.
            for read in &reads {
                self.send_releases_of(&read.key);
            }
            self.flush_now();
            self.send_reads(reads);
        }
    }

    /// One caller's short timeout must not make the node unavailable to the others.
    fn overdue_from(&self, reads: &[Read]) -> Instant {
        let earliest = due_after(self.common.unresponsive_after);
        reads.iter().map(|read| read.deadline).fold(earliest, Instant::max)
    }

    fn send_reads(&mut self, reads: Vec<Read>) {
        if reads.len() >= MIN_BATCH {
            return self.send_batch_of_reads(reads);
        }
        for read in reads {
            self.send_plain_read(read);
        }
    }

    pub(super) fn send_plain_read(&mut self, mut read: Read) {
        let Some(link) = self.connection.responsive_link() else { return };

        let reply = link.holder(&read.key);
        let finish = self.reads.start(self.overdue_from(slice::from_ref(&read)));
        self.calls.run(async move {
            let reading = await_reply(slice::from_mut(&mut read), reply).await;
            read.answer(reading);
            drop(finish);
        });
    }

    /// Unlike a plain read, this reports a key of the wrong type as missing instead of failing. Such
    /// a key is neither a lock nor a record.
    fn send_batch_of_reads(&mut self, mut reads: Vec<Read>) {
        let Some(link) = self.connection.responsive_link() else { return };

        let with_ttl = true;
        let reply = link.read_keys(reads.iter().map(|read| read.key.clone()).collect(), with_ttl);
        let finish = self.reads.start(self.overdue_from(&reads));
        self.calls.run(async move {
            match await_reply(&mut reads, reply).await {
                Ok(values) => {
                    for (read, value) in reads.into_iter().zip(values) {
                        read.answer(Ok(value));
                    }
                }
                // The ACL may forbid scripts or one of the keys, or a slot may be migrating.
                Err(NodeFailure::Rejected { .. }) => drop(finish.send(reads)),
                Err(failure) => {
                    for read in reads {
                        read.answer(Err(failure.clone()));
                    }
                }
            }
        });
    }
}
