//! Applies the fencing [`counters`](crate::backend::redis::protocol::fencing::counters) logic to a
//! simulated node's keys.

use std::time::Duration;

use super::master::{Master, wrong_type};
use crate::{
    backend::redis::protocol::{
        FleetKeys, Operation,
        fencing::counters::{AtLimit, Counters},
    },
    types::{
        fencing_token::{self, FencingToken},
        node::{Answer, NodeFailure, Outcome},
        resource::Key,
    },
};

/// The key and TTL of a resource's fencing counter.
pub(super) struct Fence {
    pub(super) key: Key,
    pub(super) idle_ms: u64,
}

impl Fence {
    pub(super) fn of(lock: &Key, keys: &FleetKeys, idle_ms: u64) -> Self {
        let name = keys.name_of(lock);
        Self { key: Key::new(&format!("{}fence:{name}", keys.prefix.as_str())), idle_ms }
    }
}

impl Master {
    /// Reads a counter. Returns `None` if the key is missing, and an error if its value is invalid.
    pub(super) fn number(&self, key: &Key, now: Duration) -> Result<Option<u64>, NodeFailure> {
        if self.pttl(key.as_str(), now) == -2 {
            return Ok(None);
        }
        let text = self.text(key, now).ok_or_else(wrong_type)?;
        let none = || refused(key, "is not a number below 2^53");
        fencing_token::number(&text).map(Some).ok_or_else(none)
    }

    /// Issues the resource's next token, which is above the floor.
    pub(super) fn next_number(
        &mut self,
        fence: &Fence,
        max: &Key,
        floor: u64,
        now: Duration,
    ) -> Result<FencingToken, NodeFailure> {
        let at_limit = || self.at_limit(fence, max, now);
        let goes_on = self.goes_on(fence, floor, now);
        let is_next = goes_on.is_some();
        let mut counters = match goes_on {
            Some(counters) => counters,
            None => self.counters(None, fence, (max, floor), now)?,
        };
        let counted = counters.acquire(String::new()).map_err(|AtLimit| at_limit())?;
        let number = counted.ok_or_else(at_limit)?;
        if is_next {
            let left = u64::try_from(self.pttl(fence.key.as_str(), now)).ok();
            self.set(fence.key.as_str(), Some(&number.to_string()), left, now);
        } else {
            self.write_counters(&counters, fence, max, now);
        }
        Ok(number)
    }

    /// Executes an operation that updates a counter, respecting the floor.
    pub(super) fn count(
        &mut self,
        operation: &Operation,
        keys: &FleetKeys,
        floor: u64,
        now: Duration,
    ) -> Outcome {
        let max = &keys.max;
        match operation {
            Operation::Raise { key, owner, idle_ms, token } => {
                let fence = &Fence::of(key, keys, *idle_ms);
                let at_limit = self.at_limit(fence, max, now);
                let mut counters = self.counters(Some(key), fence, (max, floor), now)?;
                if counters.lock.is_some() && self.text(key, now).is_none() {
                    return Err(wrong_type());
                }
                if !counters.raise(&keys.lock_value(*owner), *token).map_err(|AtLimit| at_limit)? {
                    return Ok(Answer::Missing);
                }
                self.write_counters(&counters, fence, max, now);
                Ok(Answer::Done)
            }
            Operation::Refill { key, owner, ttl_ms, idle_ms, token } => {
                let fence = &Fence::of(key, keys, *idle_ms);
                let at_limit = self.at_limit(fence, max, now);
                let mut counters = self.counters(Some(key), fence, (max, floor), now)?;
                if !counters.repair(keys.lock_value(*owner), *token).map_err(|AtLimit| at_limit)? {
                    return Ok(self.taken(key.as_str(), now));
                }
                self.write_counters(&counters, fence, max, now);
                self.lock(key, &keys.lock_value(*owner), *ttl_ms, now);
                Ok(Answer::Done)
            }
            Operation::Acquire { .. }
            | Operation::Extend { .. }
            | Operation::Release { .. }
            | Operation::Remember { .. }
            | Operation::Ping { .. } => Ok(Answer::Done),
        }
    }

    fn counters(
        &self,
        lock: Option<&Key>,
        fence: &Fence,
        (max, floor): (&Key, u64),
        now: Duration,
    ) -> Result<Counters<String>, NodeFailure> {
        let lock = lock.filter(|key| self.pttl(key.as_str(), now) != -2);
        Ok(Counters {
            // A key of a non-string type also counts as a held lock.
            lock: lock.map(|key| self.text(key, now).unwrap_or_default()),
            max: self.number(max, now)?.unwrap_or(0),
            fence: self.number(&fence.key, now)?,
            floor,
            step: self.step,
        })
    }

    /// Returns the counters if the next token is already reserved. This fast path needs only the
    /// counter and the floor.
    fn goes_on(&self, fence: &Fence, floor: u64, now: Duration) -> Option<Counters<String>> {
        let number = self.number(&fence.key, now).ok()?;
        let (max, step) = (0, self.step);
        let counters = Counters { lock: None, fence: number, max, floor, step };
        counters.goes_on().then_some(counters)
    }

    fn at_limit(&self, fence: &Fence, max: &Key, now: Duration) -> NodeFailure {
        let is_there = self.pttl(fence.key.as_str(), now) != -2;
        let key = if is_there { &fence.key } else { max };
        refused(key, "cannot go beyond 2^53 - 1")
    }

    fn write_counters(
        &mut self,
        counters: &Counters<String>,
        fence: &Fence,
        max: &Key,
        now: Duration,
    ) {
        self.set(max.as_str(), Some(&counters.max.to_string()), None, now);
        let counter = counters.counter().to_string();
        self.set(fence.key.as_str(), Some(&counter), Some(fence.idle_ms), now);
    }
}

fn refused(key: &Key, why: &str) -> NodeFailure {
    NodeFailure::Rejected { message: format!("ERR quorumlock: {} {why}", key.as_str()) }
}
