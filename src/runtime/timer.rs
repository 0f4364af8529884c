//! A reusable timer for a task's next deadline.

use std::pin::Pin;

use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that is only reset eagerly when the deadline moves earlier. An early wakeup costs less
/// than re-registering on every change.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Waits for the deadline in `next` and returns its value. Stays pending for `None`. Cancel
    /// safe.
    pub(crate) async fn until<T>(&mut self, next: Option<(Instant, T)>) -> T {
        let Some((due, value)) = next else { return std::future::pending().await };
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if timer.deadline() > due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().await;

        // The timer was still set for an earlier deadline.
        if timer.deadline() < due {
            timer.as_mut().reset(due);
            timer.as_mut().await;
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_fires_at_the_last_deadline_set() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let at = |seconds| Some((start + second * seconds, seconds));
        let mut timer = Timer::default();
        assert_eq!(timer.until(None::<(Instant, u32)>).now_or_never(), None);
        assert_eq!(timer.until(at(3)).now_or_never(), None);
        assert_eq!(timer.until(at(1)).await, 1);
        assert_eq!(start.elapsed(), second);
        assert_eq!(timer.until(at(1)).now_or_never(), Some(1), "a past deadline fires immediately");
        assert_eq!(timer.until(at(2)).await, 2);
        assert_eq!(start.elapsed(), second * 2);
        assert_eq!(timer.until(at(3)).now_or_never(), None);
        assert_eq!(timer.until(at(5)).await, 5, "the deadline was postponed");
        assert_eq!(start.elapsed(), second * 5);
    }
}
