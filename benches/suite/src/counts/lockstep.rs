//! Makes the client's threads and the server take turns.
//!
//! A runtime holds the turn from the moment it wakes until it has no runnable task. The I/O thread
//! therefore finds the requests of all tasks at once, and the tasks find all replies.
//!
//! If the client is the measured process, the server is also paused during each turn, and a turn
//! starts only once the server is idle. Otherwise a reply could arrive early and save the client a
//! wakeup, or arrive in parts and cost it one. A measured server is never paused, because each
//! signal would cost it an iteration of its event loop.

use std::{
    sync::{Arc, Condvar, Mutex},
    thread::{self, ThreadId},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::{Builder, Runtime};

use crate::support::process::process_state;

/// Matches the functions that the count must exclude, because their work depends on timing.
pub const FUNCTIONS: &str = "*Lockstep*_turn";
const POLL: Duration = Duration::from_micros(50);

pub struct Lockstep {
    holder: Mutex<Option<ThreadId>>,
    released: Condvar,
    /// The process ID of the server to pause.
    server: Option<u32>,
}

impl Lockstep {
    pub fn new(server: Option<u32>) -> Arc<Self> {
        Arc::new(Self { holder: Mutex::new(None), released: Condvar::new(), server })
    }

    /// Returns a single-threaded runtime that takes part.
    pub fn runtime(self: &Arc<Self>) -> Runtime {
        let (waking, parking) = (Arc::clone(self), Arc::clone(self));
        Builder::new_current_thread()
            .enable_all()
            .on_thread_unpark(move || waking.begin_turn())
            .on_thread_park(move || parking.end_turn())
            .build()
            .expect("a runtime")
    }

    #[inline(never)]
    fn begin_turn(&self) {
        let holder = self.holder.lock().expect("no panic");
        let holder = self.released.wait_while(holder, |holder| holder.is_some());
        *holder.expect("no panic") = Some(thread::current().id());
        if let Some(server) = self.server {
            wait_while_running(server);
            signal(server, Signal::STOP);
        }
    }

    #[inline(never)]
    fn end_turn(&self) {
        let mut holder = self.holder.lock().expect("no panic");
        // A runtime starts without the turn.
        if holder.take_if(|holder| *holder == thread::current().id()).is_some() {
            if let Some(server) = self.server {
                signal(server, Signal::CONT);
            }
            self.released.notify_one();
        }
    }
}

fn wait_while_running(pid: u32) {
    while process_state(pid) == Some('R') {
        thread::sleep(POLL);
    }
}

fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(pid.cast_signed()).expect("a process ID");
    kill_process(pid, signal).expect("the server should be running");
}
