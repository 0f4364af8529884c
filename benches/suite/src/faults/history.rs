//! Records the critical sections of one library's clients, and finds what went wrong in them.
//!
//! Each section reads a counter when it starts, and writes that value plus one unless it is cancelled.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy)]
enum Event {
    Read { section: usize },
    Write { section: usize },
    End,
}

#[derive(Default)]
struct Log {
    events: Vec<Event>,
    /// The fencing token of each section, or 0 if its library has none.
    tokens: Vec<u64>,
    /// The updates that were cancelled, or never got the lock.
    failed: usize,
    longest_wait: Duration,
}

#[derive(Default)]
pub struct History(Mutex<Log>);

#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Outcome {
    pub has_overlap: bool,
    pub lost: usize,
    /// The lost updates of a counter that rejects a token below the largest that it has seen.
    pub lost_with_fence: usize,
    pub failed: usize,
    pub longest_wait: Duration,
}

/// A critical section, which ends when this is dropped.
pub struct Section<'a> {
    history: &'a History,
    index: usize,
}

impl History {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("no panic")
    }

    /// Starts a section by reading the counter.
    pub fn read(&self, token: u64) -> Section<'_> {
        let mut log = self.log();
        let index = log.tokens.len();
        log.tokens.push(token);
        log.events.push(Event::Read { section: index });
        Section { history: self, index }
    }

    pub fn has_holder(&self) -> bool {
        !self.log().tokens.is_empty()
    }

    pub fn record_failure(&self) {
        self.log().failed += 1;
    }

    pub fn record_wait(&self, wait: Duration) {
        let mut log = self.log();
        log.longest_wait = log.longest_wait.max(wait);
    }

    /// # Panics
    ///
    /// Panics unless each later holder had a larger token. The replay alone cannot show that, because a
    /// fence loses no update with any distinct tokens.
    pub fn outcome(&self) -> Outcome {
        let Log { events, tokens, failed, longest_wait } = &*self.log();
        let has_tokens = tokens.iter().any(|token| *token != 0);
        let do_tokens_increase = tokens.is_sorted_by(|earlier, later| earlier < later);
        assert!(!has_tokens || do_tokens_increase, "the tokens are out of order: {tokens:?}");

        Outcome {
            has_overlap: has_overlap(events),
            lost: lost_updates(events, &vec![0; tokens.len()]),
            lost_with_fence: lost_updates(events, tokens),
            failed: *failed,
            longest_wait: *longest_wait,
        }
    }
}

impl Section<'_> {
    pub fn write(self) {
        self.history.log().events.push(Event::Write { section: self.index });
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        self.history.log().events.push(Event::End);
    }
}

fn has_overlap(events: &[Event]) -> bool {
    let mut holders = 0;
    for event in events {
        match event {
            Event::Read { .. } if holders > 0 => return true,
            Event::Read { .. } => holders += 1,
            Event::Write { .. } => {}
            Event::End => holders -= 1,
        }
    }
    false
}

/// Replays the events on a fenced counter, and returns how many accepted writes its value lacks.
fn lost_updates(events: &[Event], tokens: &[u64]) -> usize {
    let mut counter = 0;
    let mut fence = 0;
    let mut accepted = 0;
    let mut values = vec![0; tokens.len()];
    for event in events {
        match *event {
            Event::Read { section } => {
                fence = fence.max(tokens[section]);
                values[section] = counter;
            }
            Event::Write { section } if tokens[section] >= fence => {
                counter = values[section] + 1;
                accepted += 1;
            }
            Event::Write { .. } | Event::End => {}
        }
    }
    accepted - counter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_sections_lose_nothing() {
        let history = History::default();
        history.read(1).write();
        drop(history.read(2));
        history.read(3).write();
        assert_eq!(history.outcome(), Outcome::default());
    }

    #[test]
    fn repeated_or_lower_token_fails_the_trial() {
        for second_token in [2, 1] {
            let history = History::default();
            history.read(2).write();
            history.read(second_token).write();
            assert!(std::panic::catch_unwind(|| history.outcome()).is_err());
        }
    }

    #[test]
    fn late_write_loses_an_update_unless_its_token_is_lower() {
        for (first_token, second_token, lost_with_fence) in [(1, 2, 0), (0, 0, 1)] {
            let history = History::default();
            let late = history.read(first_token);
            history.read(second_token).write();
            late.write();

            let expected =
                Outcome { has_overlap: true, lost: 1, lost_with_fence, ..Outcome::default() };
            assert_eq!(history.outcome(), expected);
        }
    }
}
