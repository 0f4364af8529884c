//! The state of a server of [limited speed](super::processor).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::messages::Reply;

#[derive(Debug)]
pub(super) struct Processor {
    pub(super) per_argument: Duration,
    /// The connections that have not finished their turn in this pass.
    pub(super) pass: VecDeque<u64>,
    /// How many commands the first of them may still execute. `None` before its turn.
    pub(super) turn: Option<usize>,
    /// The replies of this pass, with their connection and sequence number.
    pub(super) replies: Vec<(u64, u64, Reply)>,
    /// When the latest command has ended or will end.
    pub(super) free_at: Instant,
    pub(super) is_busy: bool,
}

impl Processor {
    pub(super) fn new(per_argument: Duration) -> Self {
        Self {
            per_argument,
            pass: VecDeque::new(),
            turn: None,
            replies: Vec::new(),
            free_at: Instant::now(),
            is_busy: false,
        }
    }

    /// Returns the buffer for replies during a pass.
    pub(super) fn held_replies(&mut self) -> Option<&mut Vec<(u64, u64, Reply)>> {
        (!self.pass.is_empty()).then_some(&mut self.replies)
    }
}
