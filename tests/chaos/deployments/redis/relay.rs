//! Forwards connections to a server, counts the requests, and hides fields of `INFO`.
//!
//! The server's own counters include the cache and start again at a restart, and a frozen server
//! does not report them.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
};

/// Accepts connections until it is dropped. Each connection lasts until a peer closes it.
pub(super) struct Relay {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    always_hidden: Option<&'static str>,
    hidden: Mutex<Vec<&'static str>>,
    requests: AtomicU64,
    is_stopped: AtomicBool,
}

impl Relay {
    pub(super) fn start(server_port: u16, always_hidden: Option<&'static str>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let shared = Arc::new(Shared { always_hidden, ..Shared::default() });
        let relay =
            Self { port: listener.local_addr().unwrap().port(), shared: Arc::clone(&shared) };
        thread::spawn(move || {
            let clients = listener.incoming().flatten();
            for client in clients.take_while(|_| !shared.is_stopped.load(SeqCst)) {
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.serve(&client, server_port));
            }
        });
        relay
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn requests(&self) -> u64 {
        self.shared.requests.load(SeqCst)
    }

    /// Hides these fields instead of those of the previous call.
    pub(super) fn hide(&self, fields: &[&'static str]) {
        *self.shared.hidden.lock().unwrap() = fields.into();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, SeqCst);
        // A connection wakes the acceptor.
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).ok();
    }
}

impl Shared {
    fn serve(&self, client: &TcpStream, server_port: u16) -> io::Result<()> {
        let server = &TcpStream::connect((Ipv4Addr::LOCALHOST, server_port))?;
        thread::scope(|scope| {
            scope.spawn(|| {
                forward(server, client, |line| self.rename_hidden_field(line)).ok();
                client.shutdown(Shutdown::Both).ok();
            });
            let count = |line: &mut [u8]| {
                self.requests.fetch_add(line.starts_with(b"*").into(), SeqCst);
            };
            forward(client, server, count).ok();
            server.shutdown(Shutdown::Write)
        })
    }

    /// Renaming keeps the length of the reply, so that the relay need not parse it.
    fn rename_hidden_field(&self, line: &mut [u8]) {
        let is_named = |field: &&str| {
            line.strip_prefix(field.as_bytes()).is_some_and(|rest| rest.starts_with(b":"))
        };
        if self.hidden.lock().unwrap().iter().chain(&self.always_hidden).any(is_named) {
            line[0] = b'_';
        }
    }
}

/// Passes each line to `visit` on its way. A line that spans two reads arrives in two parts.
fn forward(mut from: &TcpStream, mut to: &TcpStream, visit: impl Fn(&mut [u8])) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 64 * 1024];
    while let length @ 1.. = from.read(&mut buffer)? {
        buffer[..length].split_mut(|byte| *byte == b'\n').for_each(&visit);
        to.write_all(&buffer[..length])?;
    }
    Ok(())
}
