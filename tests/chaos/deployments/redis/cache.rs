//! An application that keeps a server evicting.

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread::{self, JoinHandle},
    time::Duration,
};

use crate::support::{Conn, Reply};

/// Leaves about 2 MB for the cache, which turns over in about 5 s.
pub(super) const MAX_MEMORY: &str = "4mb";
/// The evicting policies that the manual recommends.
pub(super) const POLICIES: [&str; 3] = ["volatile-lru", "volatile-lfu", "volatile-random"];

const VALUE_BYTES: usize = 40_000;
const INTERVAL: Duration = Duration::from_millis(100);
/// Fills the memory of a new or flushed server.
const BURST: usize = 100;

/// Writes until it is dropped.
pub(super) struct Cache {
    stop: Sender<()>,
    writer: Option<JoinHandle<()>>,
}

impl Cache {
    pub(super) fn start(port: u16) -> Self {
        let (stop, stopped) = mpsc::channel();
        let writer = thread::spawn(move || {
            let (value, mut keys) = ("v".repeat(VALUE_BYTES), 0_u64..);
            let mut write = || -> io::Result<()> {
                let mut server = Conn::open(&format!("127.0.0.1:{port}"), Duration::from_secs(1))?;
                let is_new = server.command(&["SETNX", "cache", ""])? == Reply::Int(1);
                for key in keys.by_ref().take(if is_new { BURST } else { 1 }) {
                    server.command(&["SET", &format!("cache:{key}"), &value, "EX", "3600"])?;
                }
                Ok(())
            };
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Faults make writes fail.
                write().ok();
            }
        });
        Self { stop, writer: Some(writer) }
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.stop.send(()).ok();
        self.writer.take().map(JoinHandle::join);
    }
}
