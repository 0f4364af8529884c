//! A fault-injecting TCP proxy.
//!
//! `link.rs` defines the forwarding rules and `traffic.rs` performs the I/O.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    link::{Fate, Link, Mode},
    traffic::{CONNECT_LIMIT, Locked, Shared, accept_all},
};

/// How long a mode change waits for writes in progress, which may block on a full buffer.
const SWITCH_LIMIT: Duration = Duration::from_millis(200);
/// How long the accept loop may take for the connections before a marker; it may be connecting to a
/// server that does not accept.
const ACCEPT_LIMIT: Duration = Duration::from_secs(2);
/// The timeout for all threads to exit.
const END_LIMIT: Duration = Duration::from_secs(5);

/// A proxy in front of one server, on a port of its own.
///
/// The initial mode is [`pass`](Self::pass). Setting a mode replaces the previous one, for existing
/// and new connections, and takes effect before the method returns. Modes that drop bytes still
/// forward EOF. Modes that buffer bytes queue EOF after them.
///
/// # Drop
///
/// Closes all connections and returns once all threads have ended.
#[derive(Debug)]
pub struct Proxy {
    addr: SocketAddr,
    shared: Arc<Shared>,
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Starts a proxy to this port of 127.0.0.1. Nothing needs to listen there yet: a client whose
    /// connection cannot be passed on is closed.
    #[track_caller]
    pub fn start(target_port: u16) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port for the proxy");
        let addr = listener.local_addr().expect("a listener has an address");
        let shared = Arc::new(Shared::new((Ipv4Addr::LOCALHOST, target_port).into()));
        let acceptor = thread::Builder::new().name("proxy".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || accept_all(&listener, &shared)
        });
        Self { addr, shared, acceptor: Some(acceptor.expect("a thread")) }
    }

    /// The port it listens on.
    pub fn port(&self) -> u16 {
        self.addr.port()
    }

    /// "127.0.0.1:1234"
    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// <redis://127.0.0.1:1234>
    pub fn url(&self) -> String {
        format!("redis://{}", self.addr)
    }

    /// Passes new connections to this port of 127.0.0.1. Existing connections keep their server.
    pub fn retarget(&self, target_port: u16) {
        self.settle_accepts();
        self.shared.lock().target.set_port(target_port);
    }

    /// Forwards all traffic immediately, starting with buffered bytes.
    pub fn pass(&self) {
        self.switch(Mode::Pass);
    }

    /// Forwards requests and drops replies.
    pub fn drop_replies(&self) {
        self.switch(Mode::DropReplies);
    }

    /// Drops requests and forwards replies.
    pub fn drop_requests(&self) {
        self.switch(Mode::DropRequests);
    }

    /// Closes existing and new connections, except orphans, and discards their buffers.
    pub fn cut(&self) {
        self.switch(Mode::Cut);
        self.cut_once();
    }

    /// Closes existing connections, except orphans, and discards their buffers. Keeps the mode.
    pub fn cut_once(&self) {
        drop(self.close_links());
    }

    /// Combines [`cut_once`](Self::cut_once) and [`pass`](Self::pass) atomically, so that the previous
    /// mode cannot affect a client that reconnects.
    pub fn cut_and_pass(&self) {
        self.close_links().mode = Mode::Pass;
    }

    /// Stops forwarding on existing connections, but leaves them open. The mode still applies to
    /// new connections.
    pub fn stall_existing(&self) {
        self.settle_accepts();
        let mut state = self.shared.lock();
        for link in state.links.values_mut().filter(|link| link.fate == Fate::Connected) {
            link.fate = Fate::Stalled;
        }
        self.settle_writes(state);
    }

    /// Buffers traffic in both directions, in order, until the mode changes.
    pub fn hold(&self) {
        self.switch(Mode::Hold);
    }

    /// Buffers requests and forwards replies.
    pub fn hold_requests(&self) {
        self.switch(Mode::HoldRequests);
    }

    /// Delays traffic in each direction.
    pub fn delay(&self, delay: Duration) {
        self.switch(Mode::Delay(delay));
    }

    /// Disconnects all clients but keeps the server connections open. Buffered requests are held
    /// until [`release_orphans`](Self::release_orphans), regardless of the mode.
    ///
    /// This simulates a delayed command that arrives after its client has disconnected.
    pub fn orphan(&self) {
        self.settle_accepts();
        let mut state = self.shared.lock();
        for link in state.links.values_mut().filter(|link| link.fate == Fate::Connected) {
            link.orphan();
        }
        state.wake_writers();
        self.settle_writes(state);
    }

    /// Forwards the requests of orphaned connections regardless of the mode, then closes the
    /// connections. Replies are dropped.
    pub fn release_orphans(&self) {
        let mut state = self.shared.lock();
        for link in state.links.values_mut().filter(|link| link.fate == Fate::Orphaned) {
            link.fate = Fate::Released;
        }
        state.wake_writers();
    }

    /// Replaces the next occurrence of `from`, in either direction, after all earlier replacements
    /// have been applied. The pattern must arrive in a single read.
    pub fn rewrite_once(&self, from: &str, to: &str) {
        self.shared.lock().rewrites.push_back((from.to_owned(), to.to_owned()));
    }

    /// The number of replacements that have not been applied yet.
    pub fn pending_rewrites(&self) -> usize {
        self.shared.lock().rewrites.len()
    }

    /// How many connections were accepted in all, those closed at once by [`cut`](Self::cut)
    /// included.
    pub fn connections(&self) -> u64 {
        self.shared.lock().connections
    }

    /// Counts the chunks that clients have sent. Pipelined requests can share a chunk.
    pub fn requests(&self) -> u64 {
        self.shared.lock().requests
    }

    /// How many clients are connected.
    pub fn open(&self) -> usize {
        self.shared.lock().links.values().filter(|link| !link.is_client_gone).count()
    }

    /// How many orphaned connections wait for their release.
    pub fn orphans(&self) -> usize {
        let state = self.shared.lock();
        state.links.values().filter(|link| link.fate == Fate::Orphaned).count()
    }

    /// Counts buffered bytes in both directions, including those of orphans.
    pub fn held_bytes(&self) -> usize {
        self.shared.lock().links.values().map(Link::held_bytes).sum()
    }

    /// Counts dropped bytes, including replies to orphans.
    pub fn swallowed_bytes(&self) -> usize {
        self.shared.lock().swallowed
    }

    fn close_links(&self) -> Locked<'_> {
        self.settle_accepts();
        let mut state = self.shared.lock();
        state.links.retain(|_, link| {
            let is_orphan = matches!(link.fate, Fate::Orphaned | Fate::Released);
            if !is_orphan {
                link.close();
            }
            is_orphan
        });
        state
    }

    fn switch(&self, mode: Mode) {
        let mut state = self.shared.lock();
        state.mode = mode;
        state.wake_writers();
        self.settle_writes(state);
    }

    /// Waits for the writes that began under the former rules.
    fn settle_writes(&self, state: Locked<'_>) {
        self.shared.wait_while(state, SWITCH_LIMIT, |state| state.writes > 0);
    }

    /// Waits until every connection that a client regards as established has become a link.
    ///
    /// The kernel establishes connections before they are accepted and queues them in order, so it
    /// is enough to connect as well and wait for our turn.
    fn settle_accepts(&self) {
        // Hold the lock so that the marker connection is recorded before it is accepted.
        let mut state = self.shared.lock();
        let Ok(marker) = TcpStream::connect_timeout(&self.addr, CONNECT_LIMIT) else {
            return;
        };
        let Ok(addr) = marker.local_addr() else {
            return;
        };
        state.markers.insert(addr.port());
        self.shared.wait_while(state, ACCEPT_LIMIT, |state| state.markers.contains(&addr.port()));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.lock().is_ended = true;
        // Wakes the accept loop.
        TcpStream::connect_timeout(&self.addr, CONNECT_LIMIT).ok();
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.join().ok();
        }
        let mut state = self.shared.lock();
        state.links.values().for_each(Link::close);
        state.links.clear();
        self.shared.wait_while(state, END_LIMIT, |state| state.threads > 0);
    }
}
