//! A server of limited speed. Like Redis, it serves one command of each connection in turn.

use tokio::time::Instant;

use super::{
    wire::{Delivery, Request},
    world::{Processor, State},
};
use crate::backend::redis::protocol::Operation;

/// The approximate number of arguments. A batch is cheaper than single requests.
fn cost(request: &Request) -> usize {
    const COMMAND: usize = 6;
    const OPERATION: usize = 4;
    match request {
        Request::Call { operation: Operation::Ping { .. }, .. } | Request::Close => 2,
        Request::Call { .. } | Request::Hello { .. } | Request::Mark { .. } => COMMAND + OPERATION,
        Request::Batch { operations, .. } => {
            operations.len().saturating_mul(OPERATION).saturating_add(COMMAND)
        }
        Request::Holder { .. } => OPERATION,
        Request::ReadKeys { read, .. } => read.keys.len().saturating_add(COMMAND),
        Request::Inspect { .. } => 3 * COMMAND,
    }
}

impl State {
    /// Lets an idle server start the next command.
    pub(super) fn wake_processor(&mut self, node: usize) {
        let Some(processor) = self.processors.get_mut(&node).filter(|found| !found.is_busy) else {
            return;
        };
        processor.free_at = Instant::now();
        self.start_command(node);
    }

    fn start_command(&mut self, node: usize) {
        let Some(processor) = self.processors.get_mut(&node) else { return };
        let later = self.connections.range(processor.connection.saturating_add(1)..);
        let mut connections = later.chain(&self.connections).filter(|(_, open)| open.node == node);
        let next = connections.find_map(|(id, open)| Some((*id, &open.unread.front()?.1)));
        let Some((connection, request)) = next else { return };

        let arguments = u32::try_from(cost(request)).unwrap_or(u32::MAX);
        let took = processor.per_argument.saturating_mul(arguments);
        let ends = processor.free_at.checked_add(took).unwrap_or(processor.free_at);
        *processor = Processor { connection, free_at: ends, is_busy: true, ..*processor };
        self.schedule(ends, Delivery::Processed { node });
    }

    /// Executes the command whose time has passed. A frozen server starts it again when it thaws.
    pub(super) fn finish_command(&mut self, node: usize) {
        let Some(processor) = self.processors.get_mut(&node) else { return };
        processor.is_busy = false;
        let id = processor.connection;
        if self.is_frozen(node) {
            return;
        }

        let unread = self.connections.get_mut(&id).and_then(|open| open.unread.pop_front());
        if let Some((number, request)) = unread {
            self.handle_request(id, number, request);
        }
        self.start_command(node);
    }
}
