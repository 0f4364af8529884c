//! Starts and controls the clients of a schedule.

use std::rc::Rc;

use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
    time::Instant,
};

use super::{
    history::{Entry, Micros, micros},
    workload::{self, Bank, Command, Host, MemoryBank, Role},
};
use crate::LockerBuilder;

/// Starts clients, each of which calls [`workload::run`].
pub trait Launcher {
    /// Reads the clock that the clients share.
    fn now(&self) -> Micros;

    /// Starts a client that sends its entries to `history`.
    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process>;

    /// Returns the bank that the clients share, if they have one.
    fn bank(&self) -> Option<Rc<dyn Bank>> {
        None
    }

    /// Whether the clients can be paused and killed.
    fn has_processes(&self) -> bool {
        true
    }
}

/// A running client. Dropping it must end the client.
pub trait Process {
    fn send(&self, command: Command);

    fn set_paused(&self, _is_paused: bool) {}

    /// Kills the client, which must not release its locks or record that its holds have ended.
    fn kill(&self) {}
}

/// Runs clients as tasks on the schedule's thread, where they cannot be paused or killed.
pub struct InProcess<F> {
    builder: F,
    origin: Instant,
    bank: Rc<dyn Bank>,
}

impl<F: Fn() -> LockerBuilder> InProcess<F> {
    pub fn new(builder: F) -> Self {
        Self { builder, origin: Instant::now(), bank: Rc::new(MemoryBank::default()) }
    }
}

impl<F: Fn() -> LockerBuilder> Launcher for InProcess<F> {
    fn now(&self) -> Micros {
        micros(self.origin.elapsed())
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        let origin = self.origin;
        let (sender, commands) = unbounded_channel();
        let host = Host {
            now: Box::new(move || micros(origin.elapsed())),
            append: Box::new(move |entry| drop(history.send(entry))),
            bank: self.bank(),
        };
        // The schedule's `LocalSet` owns the task.
        drop(spawn_local(workload::run((self.builder)(), role, host, commands)));
        Rc::new(sender)
    }

    fn bank(&self) -> Option<Rc<dyn Bank>> {
        Some(Rc::clone(&self.bank))
    }

    fn has_processes(&self) -> bool {
        false
    }
}

impl Process for UnboundedSender<Command> {
    fn send(&self, command: Command) {
        UnboundedSender::send(self, command).ok();
    }
}
