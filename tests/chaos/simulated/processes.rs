//! Runs each client as a simulated process.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use quorumlock::{
    LockerBuilder,
    conformance::chaos::{
        ClientId, Entry, Launcher, Micros, Process, micros,
        workload::{self, Bank, Command, Dice, Host, MemoryBank, Role},
    },
    sim::{SimClient, SimCluster},
};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
};

type Configure = Box<dyn Fn(ClientId, &SimClient) -> LockerBuilder>;

pub(crate) struct Processes {
    cluster: SimCluster,
    dice: Dice,
    configure: Configure,
    pub(crate) bank: Rc<dyn Bank>,
    pub(crate) started: RefCell<BTreeMap<ClientId, SimClient>>,
}

impl Processes {
    pub(crate) fn new(cluster: &SimCluster, dice: Dice, configure: Configure) -> Self {
        let bank = Rc::new(MemoryBank::default());
        Self { cluster: cluster.clone(), dice, configure, bank, started: RefCell::default() }
    }
}

impl Launcher for Processes {
    fn now(&self) -> Micros {
        micros(self.cluster.now())
    }

    fn launch(&self, role: Role, history: UnboundedSender<Entry>) -> Rc<dyn Process> {
        // A slow clock is the dangerous direction, and makes the recorded validity an understatement.
        let client = self.cluster.client_with_clock(self.dice.pick(&[0, -1_000, -3_000]));
        self.started.borrow_mut().insert(role.id, client.clone());
        let (cluster, is_alive) = (self.cluster.clone(), Rc::new(Cell::new(true)));
        let may_append = Rc::clone(&is_alive);
        let host = Host {
            now: Box::new(move || micros(cluster.now())),
            append: Box::new(move |entry| {
                if may_append.get() {
                    history.send(entry).ok();
                }
            }),
            bank: self.bank(),
        };
        let (sender, commands) = unbounded_channel();
        let run = workload::run((self.configure)(role.id, &client), role, host, commands);
        let process = client.clone();
        drop(spawn_local(async move { process.run(run).await }));
        Rc::new(Simulated { client, sender, is_alive })
    }

    fn bank(&self) -> Option<Rc<dyn Bank>> {
        Some(Rc::clone(&self.bank))
    }
}

struct Simulated {
    client: SimClient,
    sender: UnboundedSender<Command>,
    is_alive: Rc<Cell<bool>>,
}

impl Process for Simulated {
    fn send(&self, command: Command) {
        self.sender.send(command).ok();
    }

    fn set_paused(&self, is_paused: bool) {
        if is_paused { self.client.pause() } else { self.client.resume() }
    }

    fn kill(&self) {
        self.is_alive.set(false);
        self.client.kill();
    }
}

impl Drop for Simulated {
    fn drop(&mut self) {
        self.kill();
    }
}
