//! Passes cleared operations to a connection, and turns its responses into replies.
//!
//! No other code may do that, because it decides which request a success counts for.

use std::collections::VecDeque;

use futures::FutureExt;

use super::Received;
use crate::{
    backend::redis::{
        driver::batch::{Queued, take_call},
        link::RedisLink,
        protocol::ExpectedMarker,
        safety::{AdmittedId, Reply, Sent},
    },
    runtime::FutureSet,
    types::{NodeFailure, Outcome},
};

/// The ID and the reply of each call in a batch.
pub(super) struct BatchReplies {
    pub(super) replies: Vec<(u64, Reply)>,
    /// Set if the whole batch has failed, and so has each reply.
    pub(super) failure: Option<NodeFailure>,
}

/// Adds a future to `answers` that sends one operation when it is first polled.
///
/// `none` is the placeholder marker ID for use while the node is not admitted.
pub(super) fn call(
    answers: &mut FutureSet<Received>,
    link: &RedisLink,
    Queued { id, cleared }: Queued,
    marker_id: Option<&AdmittedId>,
    none: &ExpectedMarker,
) {
    let response = link.call(cleared.operation(), cleared.expected(marker_id).unwrap_or(none));
    let (_, sent) = cleared.into_sent();
    // An async block would store the future twice: as a capture and while awaiting it.
    answers.push(response.map(move |outcome| Received::Single(id, sent.answered(outcome))));
}

/// Like [`call`], for a batch, which can take several commands.
pub(super) fn call_batch(
    answers: &mut FutureSet<Received>,
    link: &RedisLink,
    batch: Vec<Queued>,
    marker_id: &AdmittedId,
) {
    let mut batch = VecDeque::from(batch);
    while !batch.is_empty() {
        let queued = take_call(&mut batch);
        let mut calls = Vec::with_capacity(queued.len());
        let mut operations = Vec::with_capacity(queued.len());
        for Queued { id, cleared } in queued {
            let (operation, sent) = cleared.into_sent();
            calls.push((id, sent));
            operations.push(operation);
        }

        let response = link.call_batch(operations, marker_id.expected());
        answers.push(response.map(|response| Received::Batch(batch_replies(calls, response))));
    }
}

fn batch_replies(
    calls: Vec<(u64, Sent)>,
    response: Result<Vec<Outcome>, NodeFailure>,
) -> BatchReplies {
    let calls = calls.into_iter();
    match response {
        Ok(outcomes) => {
            let replies =
                calls.zip(outcomes).map(|((id, sent), outcome)| (id, sent.answered(outcome)));
            BatchReplies { replies: replies.collect(), failure: None }
        }
        Err(failure) => {
            let replies = calls.map(|(id, sent)| (id, sent.answered(Err(failure.clone()))));
            BatchReplies { replies: replies.collect(), failure: Some(failure) }
        }
    }
}
