//! Signal handling and forwarding.

use std::{future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

/// Termination signals, forwarded to the whole process group.
const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// Application-defined signals, forwarded only to the command itself.
const OTHERS: [Signal; 2] = [Signal::USR1, Signal::USR2];
/// Other signals that may be sent to the group and would stop or kill the watcher.
const TO_GROUPS: [Signal; 3] = [Signal::ALARM, Signal::TTIN, Signal::TTOU];

#[derive(Debug)]
pub(crate) struct Signals {
    receivers: Vec<(Signal, unix::Signal)>,
    /// The first termination signal received.
    pub(crate) ending: Option<Signal>,
}

impl Signals {
    /// Installs handlers. Skips signals that are already ignored, as under `nohup`, so that the
    /// command also ignores them.
    pub(crate) fn listen() -> io::Result<Self> {
        let handled = ENDING.into_iter().chain(OTHERS).filter(|signal| !is_ignored(*signal));
        let receivers =
            handled.map(|kind| Ok((kind, receive(kind)?))).collect::<io::Result<_>>()?;
        Ok(Self { receivers, ending: None })
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        let signal = poll_fn(|context| {
            let came = |(signal, receiver): &mut (Signal, unix::Signal)| {
                receiver.poll_recv(context).is_ready().then_some(*signal)
            };
            self.receivers.iter_mut().find_map(came).map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        self.ending = self.ending.or(Some(signal).filter(|signal| is_for_group(*signal)));
        signal
    }
}

/// Whether the signal is forwarded to the whole process group.
pub(crate) fn is_for_group(signal: Signal) -> bool {
    ENDING.contains(&signal)
}

/// Installs handlers so that the watcher survives signals to its group. Returns a receiver for
/// Ctrl-Z.
pub(crate) fn survive_group_signals() -> io::Result<unix::Signal> {
    for signal in ENDING.into_iter().chain(OTHERS).chain(TO_GROUPS) {
        // The handler stays installed after the receiver is dropped.
        drop(receive(signal)?);
    }
    receive(Signal::TSTP)
}

fn receive(kind: Signal) -> io::Result<unix::Signal> {
    signal(SignalKind::from_raw(kind.as_raw()))
}

/// Whether this process ignores the signal. Always `false` without `/proc`.
fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let set = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let set = set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).unwrap_or(0);
    let place = u32::try_from(signal.as_raw().saturating_sub(1)).unwrap_or(u32::MAX);
    set.checked_shr(place).is_some_and(|rest| rest & 1 == 1)
}
