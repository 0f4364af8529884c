//! Pauses or kills a simulated client process while virtual time advances.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Controls whether the tasks of one simulated process are polled.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate(Arc<State>);

#[derive(Debug, Default)]
struct State {
    position: Mutex<Position>,
    turned: Notify,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Open,
    Closed,
    /// The process was killed. Its tasks are dropped at their next poll.
    Dead,
}

impl Gate {
    fn turn(&self, new_position: Position) {
        let mut position = self.0.position.lock();
        // A killed process cannot be resumed.
        if *position != Position::Dead {
            *position = new_position;
        }
        drop(position);
        self.0.turned.notify_waiters();
    }

    /// Pauses all tasks at their next poll.
    pub(crate) fn close(&self) {
        self.turn(Position::Closed);
    }

    /// Resumes all tasks.
    pub(crate) fn open(&self) {
        self.turn(Position::Open);
    }

    /// Drops all tasks at their next poll.
    pub(crate) fn kill(&self) {
        self.turn(Position::Dead);
    }

    /// Wraps a task of this process, which is only polled while the gate is open. The result is
    /// `None` if the process is killed first.
    pub(crate) fn guard<F: Future>(
        &self,
        task: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let state = Arc::clone(&self.0);
        let mut task = Box::pin(task);
        async move {
            loop {
                let turned = state.turned.notified();
                let position = *state.position.lock();
                if position == Position::Dead {
                    return None;
                }
                tokio::select! {
                    biased;
                    () = turned => {}
                    output = &mut task, if position == Position::Open => return Some(output),
                }
            }
        }
    }
}
