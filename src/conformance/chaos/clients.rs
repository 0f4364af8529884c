//! The running clients of a schedule, and the history that they send.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    sync::{
        Mutex,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    },
    time::{sleep, timeout},
};

use super::{
    check::Progress,
    history::{ClientId, Entry, Event, Id},
    launcher::{Launcher, Process},
    plan::{Plan, Recipe},
    workload::{Command, Dice, Role},
};

/// Exceeds the time that a client needs for any command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
/// Exceeds the longest quarantine of a new deployment.
const START_TIMEOUT: Duration = Duration::from_secs(80);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Running {
    slot: usize,
    process: Rc<dyn Process>,
}

pub(super) struct Clients<'a> {
    launcher: &'a dyn Launcher,
    plan: &'a Plan,
    sender: UnboundedSender<Entry>,
    /// In the order of their arrival.
    entries: RefCell<Vec<Entry>>,
    running: RefCell<BTreeMap<ClientId, Running>>,
    /// Keeps a restart from starting a client during a fault that must have none.
    restart: Mutex<()>,
    launched: Cell<ClientId>,
    faults: Cell<u32>,
    /// The client that was last granted a long-held lock.
    holder: Cell<ClientId>,
    progress: RefCell<Option<Progress>>,
    dice: Dice,
}

impl<'a> Clients<'a> {
    pub(super) fn new(
        launcher: &'a dyn Launcher,
        plan: &'a Plan,
    ) -> (Self, UnboundedReceiver<Entry>) {
        let (sender, receiver) = unbounded_channel();
        let clients = Self {
            launcher,
            plan,
            sender,
            entries: RefCell::default(),
            running: RefCell::default(),
            restart: Mutex::default(),
            launched: Cell::default(),
            faults: Cell::default(),
            holder: Cell::default(),
            progress: RefCell::default(),
            dice: Dice::new(plan.seed.rotate_left(32)),
        };
        (clients, receiver)
    }

    /// Collects the history while `steps` runs.
    pub(super) async fn record_during(
        &self,
        mut receiver: UnboundedReceiver<Entry>,
        steps: impl Future<Output = ()>,
    ) -> Vec<Entry> {
        tokio::select! {
            biased;
            () = async { while let Some(entry) = receiver.recv().await { self.observe(entry) } } => {}
            () = steps => {}
        }

        let mut entries = self.entries.take();
        entries.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
        entries.sort_by_key(|entry| entry.at);
        entries
    }

    fn observe(&self, entry: Entry) {
        if let Event::Detached { hold, ticket, .. } = &entry.event {
            // Some tickets are abandoned, and some are delivered twice.
            for _ in 0..self.dice.pick(&[0, 1, 1, 1, 1, 2, 2, 2]) {
                let receiver = self.any(&self.dice);
                self.send(receiver, Command::Resume { id: *hold, ticket: ticket.clone() });
            }
        } else if let Event::Granted { lock, .. } = &entry.event {
            let is_long = |recipe| *lock == self.plan.lock(recipe);
            if is_long(Recipe::Election) || is_long(Recipe::TryAcquire) {
                self.holder.set(entry.client);
            }
        }

        if let Some(progress) = &mut *self.progress.borrow_mut() {
            progress.observe(&entry);
        }
        self.entries.borrow_mut().push(entry);
    }

    pub(super) fn append(&self, event: Event) {
        self.append_for(0, event);
    }

    fn append_for(&self, client: ClientId, event: Event) {
        self.sender.send(Entry { at: self.launcher.now(), client, event }).ok();
    }

    pub(super) fn next_id(&self) -> Id {
        (0, self.faults.replace(self.faults.get() + 1))
    }

    fn ids(&self) -> Vec<ClientId> {
        self.running.borrow().keys().copied().collect()
    }

    fn any(&self, dice: &Dice) -> ClientId {
        let ids = self.ids();
        if ids.is_empty() { 0 } else { dice.pick(&ids) }
    }

    pub(super) fn victim(&self, dice: &Dice) -> ClientId {
        let holder = self.holder.get();
        if dice.chance(50) && self.process(holder).is_some() { holder } else { self.any(dice) }
    }

    pub(super) fn are_processes(&self) -> bool {
        self.launcher.has_processes()
    }

    pub(super) fn process(&self, client: ClientId) -> Option<Rc<dyn Process>> {
        self.running.borrow().get(&client).map(|running| Rc::clone(&running.process))
    }

    pub(super) fn send(&self, client: ClientId, command: Command) {
        if let Some(process) = self.process(client) {
            process.send(command);
        }
    }

    fn start(&self, slot: usize) {
        let id = self.launched.get() + 1;
        self.launched.set(id);
        let role = Role { id, slot, is_released: false, plan: self.plan.clone() };
        let process = self.launcher.launch(role, self.sender.clone());
        self.running.borrow_mut().insert(id, Running { slot, process });
    }

    pub(super) fn start_all(&self) {
        (0..self.plan.clients).for_each(|slot| self.start(slot));
    }

    pub(super) fn kill_and_replace(&self, client: ClientId) {
        let Some(running) = self.running.borrow_mut().remove(&client) else { return };
        running.process.kill();
        self.start(running.slot);
    }

    pub(super) async fn stop_and_replace(&self, client: ClientId) {
        let _turn = self.restart.lock().await;
        if let Some(slot) = self.stop(client).await {
            self.start(slot);
        }
    }

    pub(super) async fn without_any(&self, fault: impl Future<Output = ()>) {
        let _turn = self.restart.lock().await;
        let slots = join_all(self.ids().into_iter().map(|client| self.stop(client))).await;
        fault.await;
        slots.into_iter().flatten().for_each(|slot| self.start(slot));
    }

    /// Shuts down a client, and returns its slot.
    async fn stop(&self, client: ClientId) -> Option<usize> {
        let running = self.running.borrow_mut().remove(&client)?;
        running.process.set_paused(false);
        running.process.send(Command::Exit);
        let is_running = !self.wait_for(client, COMMAND_TIMEOUT, |_| false).await;
        if is_running {
            self.append_for(
                client,
                Event::Exited { error: Some("it did not shut down".to_owned()) },
            );
        }
        Some(running.slot)
    }

    /// Waits until the client has recorded a matching event, or has exited. Returns `false` at the limit.
    async fn wait_for(
        &self,
        client: ClientId,
        limit: Duration,
        matches: impl Fn(&Event) -> bool,
    ) -> bool {
        let entry = self.first_entry(|entry| {
            let has_exited = matches!(entry.event, Event::Exited { .. } | Event::Ceased);
            entry.client == client && (matches(&entry.event) || has_exited)
        });
        timeout(limit, entry).await.is_ok()
    }

    /// Waits until the history has a matching entry, and returns the first one.
    pub(super) async fn first_entry(&self, matches: impl Fn(&Entry) -> bool) -> Entry {
        let mut seen = 0;
        loop {
            if let Some(entry) = self.entries.borrow()[seen..].iter().find(|entry| matches(entry)) {
                return entry.clone();
            }
            seen = self.entries.borrow().len();
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn wait_for_first_locks(&self) {
        let ids = self.ids().into_iter();
        join_all(ids.map(|id| self.wait_for(id, START_TIMEOUT, Event::is_granted_probe))).await;
    }

    /// Records the end of the faults, and waits until the clients have recovered.
    pub(super) async fn heal(&self, limit: Duration) {
        let mut progress = Progress::new(self.plan, self.ids());
        self.entries.borrow().iter().for_each(|entry| progress.observe(entry));
        self.progress.replace(Some(progress));

        self.append(Event::Healed);
        self.ids().into_iter().for_each(|client| self.send(client, Command::Recover));

        // A loss can take a TTL to show, but leftovers expire in that time.
        if self.dice.chance(30) {
            sleep(self.plan.ttl).await;
        }
        poll(limit, || self.progress.borrow().as_ref().is_some_and(Progress::is_complete)).await;
    }

    /// Ends all calls, and waits until the clients are idle.
    pub(super) async fn stop_calls(&self) {
        join_all(self.ids().into_iter().map(async |client| {
            self.send(client, Command::Stop);
            self.wait_for(client, COMMAND_TIMEOUT, |event| matches!(event, Event::Idle { .. }))
                .await;
        }))
        .await;
    }

    /// Lets the operator list and remove what the calls have left.
    pub(super) async fn clean_up(&self) {
        let operator =
            self.ids().into_iter().find(|client| self.running.borrow()[client].slot == 0);
        let Some(operator) = operator else { return };

        self.send(operator, Command::CleanUp);
        self.wait_for(operator, COMMAND_TIMEOUT, |event| matches!(event, Event::Leftovers { .. }))
            .await;
    }

    pub(super) async fn stop_all(&self) {
        join_all(self.ids().into_iter().map(|client| self.stop(client))).await;
    }

    /// Records the final accounts, if the schedule has a ledger.
    pub(super) async fn audit(&self) {
        let has_ledger = self.plan.recipes.contains(&Recipe::Ledger);
        let Some(bank) = self.launcher.bank().filter(|_| has_ledger) else { return };
        if let Some(accounts) = bank.read().await {
            self.append(Event::Audited(accounts.into()));
        }
    }
}

async fn poll(limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let wait = async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(limit, wait).await.is_ok()
}
