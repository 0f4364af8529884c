//! The proxy's I/O threads and shared state.
//!
//! Each [`Link`] has a reader and a writer per direction. The reader queues incoming bytes
//! immediately, and the writer applies the forwarding rules.
//!
//! # Invariants
//!
//! 1. A link is alive while it is in [`State::links`]. Code that removes it must close it to wake
//!    its readers and writers, so that they exit.
//! 2. Bytes in each direction are delivered in order, followed by EOF.
//! 3. No lock is held during a read or a write.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use super::{
    POLL,
    link::{Direction, Link, Mode, Sockets, Verdict},
};

/// How long the server may take to accept a connection of the proxy.
pub(super) const CONNECT_LIMIT: Duration = Duration::from_secs(1);

const READ_SIZE: usize = 16 * 1024;

/// State shared between the proxy handle and its threads.
#[derive(Debug)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// Notified when a write finishes, a marker is accepted or the threads of a link exit.
    changed: Condvar,
}

pub(super) type Locked<'a> = MutexGuard<'a, State>;

#[derive(Debug)]
pub(super) struct State {
    /// The server for new connections.
    pub(super) target: SocketAddr,
    pub(super) mode: Mode,
    pub(super) is_ended: bool,
    /// Connections accepted; the count gives each link its id.
    pub(super) connections: u64,
    /// Chunks received from clients.
    pub(super) requests: u64,
    pub(super) links: BTreeMap<u64, Link>,
    /// Links whose threads have not ended yet.
    pub(super) threads: usize,
    /// The number of writes in progress.
    pub(super) writes: usize,
    /// Bytes dropped by a mode or because their client was orphaned.
    pub(super) swallowed: usize,
    /// Local ports of the proxy's connections to itself, which are neither counted nor passed on.
    pub(super) markers: BTreeSet<u16>,
    /// Pending replacements as (pattern, replacement), applied in order.
    pub(super) rewrites: VecDeque<(String, String)>,
}

impl State {
    /// Makes all writers apply the current rules to their buffered bytes.
    pub(super) fn wake_writers(&self) {
        self.links.values().for_each(Link::wake_writers);
    }

    /// Applies and removes the next pending replacement if `bytes` contains its pattern.
    fn rewrite(&mut self, bytes: &mut Vec<u8>) {
        let Some((from, to)) = self.rewrites.front() else { return };
        if let Some(start) = bytes.windows(from.len()).position(|part| part == from.as_bytes()) {
            bytes.splice(start..start.saturating_add(from.len()), to.bytes());
            self.rewrites.pop_front();
        }
    }
}

impl Shared {
    pub(super) fn new(target: SocketAddr) -> Self {
        let state = State {
            target,
            mode: Mode::Pass,
            is_ended: false,
            connections: 0,
            requests: 0,
            links: BTreeMap::new(),
            threads: 0,
            writes: 0,
            swallowed: 0,
            markers: BTreeSet::new(),
            rewrites: VecDeque::new(),
        };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wait_while(
        &self,
        state: Locked<'_>,
        limit: Duration,
        mut cond: impl FnMut(&State) -> bool,
    ) {
        let waited = self.changed.wait_timeout_while(state, limit, |state| cond(state));
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Queues received bytes. Returns whether to keep reading.
    fn arrive(&self, id: u64, direction: Direction, mut bytes: Vec<u8>) -> bool {
        let mut state = self.lock();
        state.rewrite(&mut bytes);
        let is_request = direction == Direction::Requests && !bytes.is_empty();
        state.requests = state.requests.saturating_add(is_request.into());
        let Some(link) = state.links.get_mut(&id) else {
            return false;
        };
        let is_end = bytes.is_empty();
        link.push(direction, bytes);
        !is_end
    }

    /// Waits for the next bytes to deliver, and counts them as being written. Empty at the end of the
    /// stream, `None` if the link is gone.
    fn next(&self, id: u64, direction: Direction) -> Option<Vec<u8>> {
        let mut state = self.lock();
        let changed = state.links.get_mut(&id)?.changed(direction);
        loop {
            let mode = state.mode;
            let link = state.links.get_mut(&id)?;
            state = match link.verdict(mode, direction) {
                Verdict::Deliver => {
                    let bytes = link.pop(direction)?;
                    state.writes = state.writes.saturating_add(1);
                    return Some(bytes);
                }
                Verdict::Swallow => {
                    let bytes = link.pop(direction)?;
                    state.swallowed = state.swallowed.saturating_add(bytes.len());
                    state
                }
                Verdict::Hold => changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Verdict::Delay(rest) => {
                    let waited = changed.wait_timeout(state, rest);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }

    fn written(&self) {
        let mut state = self.lock();
        state.writes = state.writes.saturating_sub(1);
        self.changed.notify_all();
    }

    fn remove(&self, id: u64) {
        if let Some(link) = self.lock().links.remove(&id) {
            link.close();
        }
    }

    /// Copies from the socket to the queue until either is closed.
    fn read_all(&self, id: u64, direction: Direction, mut from: &TcpStream) {
        let mut buffer = vec![0; READ_SIZE];
        loop {
            let bytes = match from.read(&mut buffer) {
                Ok(count) => buffer.get(..count).unwrap_or_default().to_vec(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Treat a reset as EOF.
                Err(_) => Vec::new(),
            };
            if !self.arrive(id, direction, bytes) {
                return;
            }
        }
    }

    /// Copies from the queue to the socket until either is closed.
    fn write_all(&self, id: u64, direction: Direction, mut to: &TcpStream) {
        let mut is_broken = false;
        while let Some(bytes) = self.next(id, direction) {
            let is_end = bytes.is_empty();
            match direction {
                // Forward a half-close after the client's last request.
                Direction::Requests if is_end => {
                    to.shutdown(Shutdown::Write).ok();
                }
                // A server that has closed takes no more requests either.
                Direction::Replies if is_end => self.remove(id),
                // A write error only affects this direction, so the requests of a disconnected
                // client still arrive.
                Direction::Requests | Direction::Replies => {
                    is_broken = is_broken || to.write_all(&bytes).is_err();
                }
            }
            self.written();
            if is_end {
                return;
            }
        }
    }
}

/// Accepts connections until the proxy ends.
pub(super) fn accept_all(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let Ok((client, peer)) = listener.accept() else {
            // Probably a temporary shortage of file descriptors.
            thread::sleep(POLL);
            continue;
        };
        let mut state = shared.lock();
        if state.is_ended {
            return;
        }
        if state.markers.remove(&peer.port()) {
            shared.changed.notify_all();
            continue;
        }
        state.connections = state.connections.saturating_add(1);
        let (id, mode) = (state.connections, state.mode);
        drop(state);
        if mode != Mode::Cut {
            // If the server is unreachable, dropping the socket disconnects the client.
            connect(shared, id, client).ok();
        }
    }
}

/// Connects a client to the server and starts the threads that serve the two.
fn connect(shared: &Arc<Shared>, id: u64, client: TcpStream) -> io::Result<()> {
    let target = shared.lock().target;
    let upstream = TcpStream::connect_timeout(&target, CONNECT_LIMIT)?;
    upstream.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let link = Link::new(client, upstream);
    let sockets = link.sockets();

    let mut state = shared.lock();
    state.links.insert(id, link);
    state.threads = state.threads.saturating_add(1);
    drop(state);

    let serve = {
        let shared = Arc::clone(shared);
        move || {
            let Sockets { client, upstream } = &*sockets;
            thread::scope(|scope| {
                scope.spawn(|| shared.read_all(id, Direction::Requests, client));
                scope.spawn(|| shared.write_all(id, Direction::Requests, upstream));
                scope.spawn(|| shared.read_all(id, Direction::Replies, upstream));
                shared.write_all(id, Direction::Replies, client);
            });
            shared.remove(id);
            // Close the sockets before reporting that this thread has exited.
            drop(sockets);
            let mut state = shared.lock();
            state.threads = state.threads.saturating_sub(1);
            shared.changed.notify_all();
        }
    };
    thread::Builder::new().name("proxy link".to_owned()).spawn(serve).map(drop)
}
