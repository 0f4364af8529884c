//! Receives the signals that are forwarded to the command, and reaps orphans.

use std::{collections::VecDeque, fs, io, mem, os::unix::net, sync::Arc};

use rustix::process::{Signal, WaitOptions, getpid, wait};
use signal_hook::{
    iterator::{backend::SignalDelivery, exfiltrator::WithRawSiginfo},
    low_level::emulate_default_handler,
};
use tokio::{
    io::AsyncReadExt,
    net::UnixStream,
    signal::unix::{self, SignalKind},
};

pub(super) const TERMINATION_SIGNALS: [Signal; 4] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// Signals that are forwarded only to the command itself.
const OTHERS: &[Signal] = &[
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::ABORT,
    Signal::WINCH,
    #[cfg(target_os = "linux")]
    Signal::POWER,
    #[cfg(target_os = "linux")]
    Signal::IO,
];
/// Signals that a terminal sends to its whole foreground group.
const FROM_TERMINALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::WINCH];
/// On Linux, the `si_code` of a signal that no process sent.
const SI_KERNEL: i32 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) signal: Signal,
    /// If set, the other members of this process group have also received the signal.
    pub(super) is_from_terminal: bool,
}

#[derive(Debug)]
pub(crate) struct Signals {
    delivery: SignalDelivery<UnixStream, WithRawSiginfo>,
    queue: VecDeque<Received>,
    ending: Option<Signal>,
}

impl Signals {
    /// Installs handlers. Skips signals that are already ignored, as under `nohup`, so that the
    /// command also ignores them. SIGCHLD is always handled, because ignoring it discards exit statuses.
    pub(crate) fn listen() -> io::Result<Self> {
        let (read, write) = net::UnixStream::pair()?;
        read.set_nonblocking(true)?;
        let handled = forwarded().chain([Signal::CHILD]).map(Signal::as_raw);
        let delivery =
            SignalDelivery::with_pipe(UnixStream::from_std(read)?, write, WithRawSiginfo, handled)?;
        Ok(Self { delivery, queue: VecDeque::new(), ending: None })
    }

    /// Waits for a signal that ends the program while no command is running. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        loop {
            let signal = self.receive().await.signal;
            if signal != Signal::WINCH {
                return signal;
            }
        }
    }

    /// Waits for any forwarded signal. Cancel safe.
    pub(super) async fn receive(&mut self) -> Received {
        loop {
            self.collect();
            if let Some(received) = self.queue.pop_front() {
                return received;
            }
            self.delivery.get_read_mut().read_u8().await.ok();
        }
    }

    /// The latest termination signal received.
    pub(crate) fn ending(&mut self) -> Option<Signal> {
        self.collect();
        self.ending
    }

    /// Discards the termination signals that `receive` has returned, because the command survived them.
    pub(super) fn dismiss_received(&mut self) {
        self.ending = None;
        for received in mem::take(&mut self.queue) {
            self.enqueue(received);
        }
    }

    fn enqueue(&mut self, received: Received) {
        self.queue.push_back(received);
        if TERMINATION_SIGNALS.contains(&received.signal) {
            self.ending = Some(received.signal);
        }
    }

    fn collect(&mut self) {
        for info in self.delivery.pending() {
            let signal = Signal::from_named_raw(info.si_signo);
            let Some(signal) = signal.filter(|signal| *signal != Signal::CHILD) else { continue };
            let is_from_terminal = info.si_code == SI_KERNEL && FROM_TERMINALS.contains(&signal);
            self.enqueue(Received { signal, is_from_terminal });
        }
        reap_orphans();
    }
}

/// Discards the statuses of exited children. The command's status arrives in a message from the watcher.
pub(super) fn reap_orphans() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Dies of SIGINT, because a shell continues its script after any ordinary exit. Returns only in PID 1, which cannot.
pub(crate) fn exit_by_interrupt() {
    if !getpid().is_init() {
        emulate_default_handler(Signal::INT.as_raw()).ok();
    }
}

/// Installs handlers so that the watcher survives signals to its group. Returns a receiver for
/// Ctrl-Z, unless that is ignored.
pub(super) fn survive_group_signals() -> io::Result<Option<unix::Signal>> {
    let handle = |signal: Signal| unix::signal(SignalKind::from_raw(signal.as_raw()));
    for signal in forwarded().chain(not_ignored([Signal::TTIN, Signal::TTOU])) {
        // The handler stays installed after the receiver is dropped.
        drop(handle(signal)?);
    }
    not_ignored([Signal::TSTP]).next().map(handle).transpose()
}

/// Keeps this process running after the signals that do not ask for termination.
pub(super) fn survive_other_signals() -> io::Result<()> {
    for signal in OTHERS {
        signal_hook::flag::register(signal.as_raw(), Arc::default())?;
    }
    Ok(())
}

fn forwarded() -> impl Iterator<Item = Signal> {
    not_ignored(TERMINATION_SIGNALS.into_iter().chain(OTHERS.iter().copied()))
}

/// Removes the signals that this process ignores. Removes none without `/proc`.
pub(crate) fn not_ignored(
    signals: impl IntoIterator<Item = Signal>,
) -> impl Iterator<Item = Signal> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = field.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);

    signals.into_iter().filter(move |signal| {
        // The lowest bit stands for signal 1.
        let bit = signal.as_raw().unsigned_abs().saturating_sub(1);
        ignored.checked_shr(bit).unwrap_or(0) & 1 == 0
    })
}
