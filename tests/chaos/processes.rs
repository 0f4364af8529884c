//! Runs each client as a [`worker`] process.

use std::{
    cell::RefCell,
    env,
    io::{BufRead, BufReader, Write},
    process::{Child, Stdio},
    rc::Rc,
    thread,
};

use quorumlock::conformance::chaos::{
    Entry, Event, Launcher, Micros, Process,
    workload::{Command, Role},
};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    deployments::Servers,
    support::process::{freeze_if_alive, mortal_command, spawn},
    worker::{self, Start, clock},
};

pub(crate) struct Processes<'a> {
    servers: &'a dyn Servers,
    origin: Micros,
}

impl<'a> Processes<'a> {
    pub(crate) fn new(servers: &'a dyn Servers) -> Self {
        Self { servers, origin: clock() }
    }
}

impl Launcher for Processes<'_> {
    fn now(&self) -> Micros {
        clock() - self.origin
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        let mut command = mortal_command(env::current_exe().unwrap());
        command.arg(worker::ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn(command);
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (client, origin) = (role.id, self.origin);
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                history.send(serde_json::from_str(&line).unwrap()).ok();
            }
            history.send(Entry { at: clock() - origin, client, event: Event::Ceased }).ok();
        });
        let worker = Worker(RefCell::new(child));
        worker.write(&Start { urls: self.servers.urls(&role), role, origin });
        Rc::new(worker)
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
