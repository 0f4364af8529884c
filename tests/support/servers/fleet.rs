//! Starts groups of test servers.

use std::{
    ops::{Index, IndexMut},
    panic, slice, thread,
};

use super::server::Server;

/// Independent servers that serve as the nodes of a lock.
#[derive(Debug)]
pub struct Fleet {
    servers: Vec<Server>,
}

impl Fleet {
    /// Starts `n` servers at the same time.
    #[track_caller]
    pub fn start(n: usize) -> Self {
        Self::with_args(n, &[])
    }

    /// Starts `n` servers at the same time, each with these arguments.
    #[track_caller]
    pub fn with_args(n: usize, args: &[&str]) -> Self {
        Self::of(n, || Server::with_args(args))
    }

    /// Starts `n` servers with adjustable wall clocks.
    #[track_caller]
    pub fn with_clocks(n: usize) -> Self {
        Self::of(n, Server::with_clock)
    }

    #[track_caller]
    fn of(n: usize, start: impl Fn() -> Server + Sync) -> Self {
        let servers = thread::scope(|scope| {
            let starts: Vec<_> = (0..n).map(|_| scope.spawn(&start)).collect();
            // Join all threads before propagating a panic, so that no server is leaked.
            let servers: Vec<_> = starts.into_iter().map(thread::ScopedJoinHandle::join).collect();
            servers
                .into_iter()
                .map(|server| server.unwrap_or_else(|panic| panic::resume_unwind(panic)))
                .collect()
        });
        Self { servers }
    }

    /// Returns the server URLs in order.
    pub fn urls(&self) -> Vec<String> {
        self.iter().map(Server::url).collect()
    }

    /// The servers, in order.
    pub fn iter(&self) -> slice::Iter<'_, Server> {
        self.servers.iter()
    }

    /// Returns the number of servers, including killed ones.
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }
}

impl Index<usize> for Fleet {
    type Output = Server;

    #[track_caller]
    fn index(&self, index: usize) -> &Server {
        self.servers.get(index).expect("a server of the fleet")
    }
}

impl IndexMut<usize> for Fleet {
    #[track_caller]
    fn index_mut(&mut self, index: usize) -> &mut Server {
        self.servers.get_mut(index).expect("a server of the fleet")
    }
}

impl<'a> IntoIterator for &'a Fleet {
    type Item = &'a Server;
    type IntoIter = slice::Iter<'a, Server>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
