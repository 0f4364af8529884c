//! Pauses or kills a simulated client process while virtual time advances.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use crate::runtime::mutex::{Mutex, MutexGuard};

/// Controls whether the tasks of one simulated process are polled.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    position: Position,
    waiting: Vec<Waker>,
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
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn turn(&self, position: Position) {
        let waiting = {
            let mut state = self.state();
            // A killed process cannot be resumed.
            if state.position != Position::Dead {
                state.position = position;
            }
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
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

    /// Wraps a task of this process. The result is `None` if the process is killed first.
    pub(crate) fn guard<F: Future>(&self, task: F) -> Gated<F> {
        Gated { gate: self.clone(), task: Some(Box::pin(task)) }
    }
}

/// A task that is only polled while its gate is open.
#[derive(Debug)]
pub(crate) struct Gated<F> {
    gate: Gate,
    task: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for Gated<F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let position = {
            let mut state = this.gate.state();
            // Register on every poll, so that a kill also wakes tasks that are waiting on other
            // events.
            if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            state.position
        };

        match (position, &mut this.task) {
            (Position::Dead, task) => {
                *task = None;
                Poll::Ready(None)
            }
            (Position::Closed, _) => Poll::Pending,
            (Position::Open, None) => Poll::Ready(None),
            (Position::Open, Some(task)) => task.as_mut().poll(cx).map(Some),
        }
    }
}
