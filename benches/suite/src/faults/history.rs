//! Records the critical sections of one library's clients, and finds what went wrong in them.
//!
//! Each section reads a counter when it starts, and writes that value plus one unless it is cancelled.
//! The same reads and writes also go to a second counter, which is behind a fence.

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
    pub lost_behind_fence: usize,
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
    /// Panics unless there were at least two holders, and each later one had a larger token.
    pub fn assert_tokens_increase(&self) {
        let tokens = &self.log().tokens;
        assert!(tokens.len() >= 2, "too few holders to compare their tokens: {tokens:?}");
        let do_tokens_increase = tokens.is_sorted_by(|earlier, later| earlier < later);
        assert!(do_tokens_increase, "the tokens are out of order: {tokens:?}");
    }

    pub fn outcome(&self) -> Outcome {
        let Log { events, tokens, failed, longest_wait } = &*self.log();
        Outcome {
            has_overlap: has_overlap(events),
            lost: lost_updates(events, tokens.len()),
            lost_behind_fence: lost_updates(&accepted_by_fence(events, tokens), tokens.len()),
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

/// Omits each read and write whose token is lower than an earlier one.
fn accepted_by_fence(events: &[Event], tokens: &[u64]) -> Vec<Event> {
    let mut fence = 0;
    let mut accepted = Vec::new();
    for event in events {
        let (Event::Read { section } | Event::Write { section }) = *event else { continue };
        if tokens[section] >= fence {
            fence = tokens[section];
            accepted.push(*event);
        }
    }
    accepted
}

/// Returns how many writes the counter's final value lacks.
fn lost_updates(events: &[Event], sections: usize) -> usize {
    let mut counter = 0;
    let mut writes = 0;
    let mut values = vec![0; sections];
    for event in events {
        match *event {
            Event::Read { section } => values[section] = counter,
            Event::Write { section } => {
                counter = values[section] + 1;
                writes += 1;
            }
            Event::End => {}
        }
    }
    writes - counter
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
        history.assert_tokens_increase();
    }

    #[test]
    fn missing_repeated_or_lower_token_fails_the_trial() {
        for tokens in [&[2][..], &[0, 0], &[2, 2], &[2, 1]] {
            let history = History::default();
            for token in tokens {
                history.read(*token).write();
            }
            assert!(std::panic::catch_unwind(|| history.assert_tokens_increase()).is_err());
        }
    }

    #[test]
    fn late_write_loses_an_update_unless_its_token_is_lower() {
        for (later_token, lost_behind_fence) in [(2, 0), (1, 1)] {
            let history = History::default();
            let late = history.read(1);
            history.read(later_token).write();
            late.write();

            let expected =
                Outcome { has_overlap: true, lost: 1, lost_behind_fence, ..Outcome::default() };
            assert_eq!(history.outcome(), expected);
        }
    }
}
