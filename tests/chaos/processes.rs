//! Runs each client as a [`worker`] process.

use std::{
    cell::RefCell,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{self, Child, Stdio},
    rc::Rc,
    thread,
};

use quorumlock::conformance::chaos::{
    Entry, Event, Launcher, Micros, Process,
    workload::{Bank, Command, Role},
};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    bank::{LEDGER, RedisBank},
    support::process::{freeze_if_alive, mortal_command, spawn},
    worker::{self, Nodes, Start, clock},
};

pub(crate) struct Processes<'a> {
    nodes_for: Box<dyn Fn(&Role) -> Nodes + 'a>,
    /// The URL of the server that stores the ledger.
    bank: String,
    /// The worker of an earlier version, which runs in the last slot.
    released: Option<&'a Path>,
    origin: Micros,
}

impl<'a> Processes<'a> {
    pub(crate) fn new(
        nodes_for: impl Fn(&Role) -> Nodes + 'a,
        bank: String,
        released: Option<&'a Path>,
    ) -> Self {
        Self { nodes_for: Box::new(nodes_for), bank, released, origin: clock() }
    }
}

impl Launcher for Processes<'_> {
    fn now(&self) -> Micros {
        clock() - self.origin
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        let released = self.released.filter(|_| role.slot + 1 == role.plan.clients);
        let role = Role { is_released: released.is_some(), ..role };
        // A rebuild during a long search replaces the file, but not what this link refers to.
        let current = || format!("/proc/{}/exe", process::id()).into();
        let mut command = mortal_command(released.map_or_else(current, Path::to_owned));
        command.arg(worker::ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn(command);
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (client, origin) = (role.id, self.origin);
        let entry = move |event| Entry { at: clock() - origin, client, event };
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let parsed = serde_json::from_str(&line).unwrap_or_else(|error| {
                    entry(Event::Exited { error: Some(format!("it wrote {line:?}: {error}")) })
                });
                history.send(parsed).ok();
            }
            history.send(entry(Event::Ceased)).ok();
        });
        let worker = Worker(RefCell::new(child));
        let nodes = (self.nodes_for)(&role);
        worker.write(&Start { role, nodes, bank: self.bank.clone(), origin });
        Rc::new(worker)
    }

    fn bank(&self) -> Option<Rc<dyn Bank>> {
        Some(Rc::new(RedisBank::new(&self.bank, LEDGER, 0)))
    }
}

struct Worker(RefCell<Child>);

impl Worker {
    fn write(&self, message: &impl Serialize) {
        let line = serde_json::to_string(message).unwrap() + "\n";
        self.0.borrow_mut().stdin.as_mut().unwrap().write_all(line.as_bytes()).ok();
    }
}

impl Process for Worker {
    fn send(&self, command: Command) {
        self.write(&command);
    }

    fn set_paused(&self, is_paused: bool) {
        let child = self.0.borrow();
        if is_paused {
            freeze_if_alive(child.id());
        } else {
            kill_process(Pid::from_child(&child), Signal::CONT).ok();
        }
    }

    fn kill(&self) {
        self.0.borrow_mut().kill().ok();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.kill();
        self.0.get_mut().wait().ok();
    }
}
