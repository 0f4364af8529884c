//! A watch channel that wakes its receivers in the order in which they began to wait.
//!
//! [`tokio::sync::watch`] wakes them in a random order, so a simulation would not repeat from its
//! seed. This wrapper keeps the value in tokio's channel, but waits on a single [`Notify`]. Its
//! methods otherwise behave like tokio's.

use std::sync::Arc;

use tokio::sync::{
    Notify,
    watch::{self, Ref, error::RecvError},
};

pub(crate) fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

#[derive(Debug, Default)]
pub(crate) struct Sender<T> {
    value: watch::Sender<T>,
    /// Dropped after `value`, so that the receivers find the channel closed when they wake.
    changes: NotifyOnDrop,
}

#[derive(Debug, Default)]
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: watch::Sender::new(value), changes: NotifyOnDrop::default() }
    }

    pub(crate) fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), changes: Arc::clone(&self.changes.0) }
    }

    pub(crate) fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.value.is_closed()
    }

    pub(crate) fn send_replace(&self, value: T) -> T {
        let previous = self.value.send_replace(value);
        self.changes.0.notify_waiters();
        previous
    }

    pub(crate) fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.value.send_if_modified(modify);
        if is_modified {
            self.changes.0.notify_waiters();
        }
        is_modified
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Receiver<T> {
    value: watch::Receiver<T>,
    changes: Arc<Notify>,
}

impl<T> Receiver<T> {
    pub(crate) fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    pub(crate) fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.value.borrow_and_update()
    }

    pub(crate) fn mark_changed(&mut self) {
        self.value.mark_changed();
    }

    /// Waits for a value that this receiver has not seen. Fails if none can follow. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let notified = self.changes.notified();

            // Read before the value, so that a sender's last value is reported before its end.
            let open = self.value.has_changed();
            if self.value.borrow_and_update().has_changed() {
                return Ok(());
            }
            open?;

            notified.await;
        }
    }

    /// Waits until the value meets the condition. Fails if the sender is dropped first. Cancel safe.
    pub(crate) async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<(), RecvError> {
        while !condition(&self.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, stream::FuturesUnordered};

    use super::*;

    #[test]
    fn receivers_wake_in_the_order_in_which_they_waited() {
        let sender = Sender::new(false);
        let mut waiters = FuturesUnordered::new();
        for index in 0..32 {
            let mut receiver = sender.subscribe();
            waiters.push(async move { receiver.changed().await.map(|()| index).unwrap() });
        }
        assert!(waiters.next().now_or_never().is_none());

        sender.send_replace(true);
        assert_eq!(waiters.collect().now_or_never(), Some((0..32).collect::<Vec<_>>()));
    }

    #[test]
    fn last_value_is_reported_before_the_end() {
        let (sender, mut receiver) = channel(0);
        sender.send_replace(1);
        drop(sender);
        assert!(receiver.changed().now_or_never().unwrap().is_ok());
        assert!(receiver.changed().now_or_never().unwrap().is_err());
    }

    #[test]
    fn dropped_sender_ends_a_wait() {
        let (sender, mut receiver) = channel(0);
        let mut wait = Box::pin(receiver.wait_for(|value| *value == 2));
        sender.send_replace(1);
        assert!((&mut wait).now_or_never().is_none());

        drop(sender);
        assert!(wait.now_or_never().unwrap().is_err());
    }
}
