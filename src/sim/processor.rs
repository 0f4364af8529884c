//! A server of limited speed.
//!
//! Like Redis, it works in *passes*. A pass executes the commands that each connection has sent so far,
//! and its replies are only written at its end.

use std::mem;

use tokio::time::Instant;

use super::{
    messages::{Delivery, Request},
    world::State,
};

/// Redis reads up to 16 KiB from a connection in each pass.
const COMMANDS_PER_TURN: usize = 64;

/// The number of arguments, including the command's name. A batch is cheaper than single requests.
fn cost(request: &Request) -> usize {
    let Request::Command(command) = request else { return 2 };
    command.arguments.iter().count().saturating_add(1)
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
        let Some(arguments) = self.next_in_pass(node).or_else(|| self.begin_pass(node)) else {
            return;
        };
        let Some(processor) = self.processors.get_mut(&node) else { return };
        let took =
            processor.per_argument.saturating_mul(u32::try_from(arguments).unwrap_or(u32::MAX));
        let ends = processor.free_at.checked_add(took).unwrap_or(processor.free_at);
        processor.free_at = ends;
        processor.is_busy = true;
        self.schedule(ends, Delivery::Processed { node });
    }

    /// Returns the cost of the pass's next command, whose connection is then its first.
    fn next_in_pass(&mut self, node: usize) -> Option<usize> {
        let processor = self.processors.get_mut(&node)?;
        loop {
            if let Some(connection) = self.connections.get(processor.pass.front()?)
                && *processor.turn.get_or_insert(connection.unread.len().min(COMMANDS_PER_TURN)) > 0
                && let Some((_, request)) = connection.unread.front()
            {
                return Some(cost(request));
            }
            processor.pass.pop_front();
            processor.turn = None;
        }
    }

    /// Writes the replies of the previous pass. Returns the cost of the first command, if there is any.
    fn begin_pass(&mut self, node: usize) -> Option<usize> {
        for (id, number, reply) in mem::take(&mut self.processors.get_mut(&node)?.replies) {
            self.reply(id, number, reply);
        }
        let ready = self.connection_ids(|open| open.node == node && !open.unread.is_empty());
        self.processors.get_mut(&node)?.pass = ready.into();
        self.next_in_pass(node)
    }

    /// Executes the command whose time has passed. A frozen server starts it again when it thaws.
    pub(super) fn finish_command(&mut self, node: usize) {
        let is_frozen = self.is_frozen(node);
        let Some(processor) = self.processors.get_mut(&node) else { return };
        processor.is_busy = false;
        if is_frozen {
            return;
        }

        processor.turn = processor.turn.map(|left| left.saturating_sub(1));
        if let Some(&id) = processor.pass.front()
            && let Some(connection) = self.connections.get_mut(&id)
            && let Some((number, request)) = connection.unread.pop_front()
        {
            self.handle_request(id, number, &request);
        }
        self.start_command(node);
    }
}
