//! The buffers and forwarding rules of one proxied connection.
//!
//! Rules apply at delivery rather than on arrival, so a mode change affects buffered bytes.

use std::{
    collections::VecDeque,
    net::{Shutdown, TcpStream},
    sync::{Arc, Condvar},
    time::{Duration, Instant},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Pass,
    DropReplies,
    DropRequests,
    Cut,
    Hold,
    HoldRequests,
    Delay(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Requests,
    Replies,
}

/// The state of a link, which selects its forwarding rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// The proxy's mode applies.
    Connected,
    /// Both sides stay connected, and all traffic is held.
    Stalled,
    /// The client was disconnected, and its requests are held.
    Orphaned,
    /// The client was disconnected, and its requests are forwarded.
    Released,
}

/// The client and server sockets, and the bytes buffered between them.
#[derive(Debug)]
pub(super) struct Link {
    sockets: Arc<Sockets>,
    pub(super) fate: Fate,
    /// Whether either the client or the proxy closed the client connection.
    pub(super) is_client_gone: bool,
    requests: Queue,
    replies: Queue,
}

#[derive(Debug, Default)]
struct Queue {
    pieces: VecDeque<Piece>,
    /// Wakes only this queue's writer, so that the cost of a chunk is independent of other links.
    changed: Arc<Condvar>,
}

#[derive(Debug)]
pub(super) struct Sockets {
    pub(super) client: TcpStream,
    pub(super) upstream: TcpStream,
}

#[derive(Debug)]
struct Piece {
    arrived: Instant,
    /// Empty at the end of the stream.
    bytes: Vec<u8>,
}

/// The action for the chunk at the head of a queue.
#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict {
    Deliver,
    Swallow,
    /// Hold it until the rules change.
    Hold,
    /// Hold it for this duration.
    Delay(Duration),
}

impl Mode {
    fn verdict(self, direction: Direction, age: Duration) -> Verdict {
        match (self, direction) {
            (Self::DropReplies, Direction::Replies) | (Self::DropRequests, Direction::Requests) => {
                Verdict::Swallow
            }
            (Self::Cut | Self::Hold, _) | (Self::HoldRequests, Direction::Requests) => {
                Verdict::Hold
            }
            (Self::Delay(delay), _) => match delay.checked_sub(age) {
                Some(rest) if !rest.is_zero() => Verdict::Delay(rest),
                Some(_) | None => Verdict::Deliver,
            },
            (Self::Pass | Self::DropReplies | Self::DropRequests | Self::HoldRequests, _) => {
                Verdict::Deliver
            }
        }
    }
}

impl Link {
    pub(super) fn new(client: TcpStream, upstream: TcpStream) -> Self {
        Self {
            sockets: Arc::new(Sockets { client, upstream }),
            fate: Fate::Connected,
            is_client_gone: false,
            requests: Queue::default(),
            replies: Queue::default(),
        }
    }

    /// Closes both sockets and wakes the writers. See invariant 1 in `traffic.rs`.
    pub(super) fn close(&self) {
        self.sockets.client.shutdown(Shutdown::Both).ok();
        self.sockets.upstream.shutdown(Shutdown::Both).ok();
        self.wake_writers();
    }

    pub(super) fn wake_writers(&self) {
        self.requests.changed.notify_one();
        self.replies.changed.notify_one();
    }

    /// The condition variable on which the writer for `direction` waits.
    pub(super) fn changed(&mut self, direction: Direction) -> Arc<Condvar> {
        Arc::clone(&self.queue(direction).changed)
    }

    /// Disconnects the client and keeps the server connection open.
    pub(super) fn orphan(&mut self) {
        self.fate = Fate::Orphaned;
        self.is_client_gone = true;
        self.sockets.client.shutdown(Shutdown::Both).ok();
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.requests.pieces.iter().chain(&self.replies.pieces).map(|piece| piece.bytes.len()).sum()
    }

    pub(super) fn sockets(&self) -> Arc<Sockets> {
        Arc::clone(&self.sockets)
    }

    /// Queues a chunk. An empty chunk marks EOF.
    pub(super) fn push(&mut self, direction: Direction, bytes: Vec<u8>) {
        self.is_client_gone |= bytes.is_empty() && direction == Direction::Requests;
        let queue = self.queue(direction);
        queue.pieces.push_back(Piece { arrived: Instant::now(), bytes });
        queue.changed.notify_one();
    }

    pub(super) fn pop(&mut self, direction: Direction) -> Option<Vec<u8>> {
        self.queue(direction).pieces.pop_front().map(|piece| piece.bytes)
    }

    fn queue(&mut self, direction: Direction) -> &mut Queue {
        match direction {
            Direction::Requests => &mut self.requests,
            Direction::Replies => &mut self.replies,
        }
    }

    /// Returns the action for the next chunk, or [`Verdict::Hold`] if there is none.
    pub(super) fn verdict(&mut self, mode: Mode, direction: Direction) -> Verdict {
        let fate = self.fate;
        let Some(piece) = self.queue(direction).pieces.front() else {
            return Verdict::Hold;
        };
        let verdict = match (fate, direction) {
            (Fate::Connected, _) => mode.verdict(direction, piece.arrived.elapsed()),
            (Fate::Stalled, _) | (Fate::Orphaned, Direction::Requests) => Verdict::Hold,
            (Fate::Released, Direction::Requests) => Verdict::Deliver,
            (Fate::Orphaned | Fate::Released, Direction::Replies) => Verdict::Swallow,
        };
        match verdict {
            // Never drop EOF: the peer would miss the disconnect and the link would leak.
            Verdict::Swallow if piece.bytes.is_empty() => Verdict::Deliver,
            Verdict::Deliver | Verdict::Swallow | Verdict::Hold | Verdict::Delay(_) => verdict,
        }
    }
}
