//! Collects the entries of each hold.

use std::collections::BTreeMap;

use super::{
    super::history::{ClientId, Event, History, Id, Micros, Mode, micros},
    faults::Period,
};

#[derive(Clone, Debug)]
pub(in super::super) struct Hold<'a> {
    pub(in super::super) id: Id,
    pub(in super::super) lock: &'a str,
    pub(in super::super) mode: Mode,
    pub(super) token: Option<u64>,
    /// When the acquisition began, but at most two TTLs before the grant.
    pub(super) requested_at: Micros,
    /// The holder relied on a valid guard during `granted_at..held_until`.
    pub(in super::super) granted_at: Micros,
    pub(in super::super) held_until: Micros,
    /// When the holder stopped using the guard, valid or not. A killed holder does not record
    /// this, so the end of its first validity is used instead.
    pub(super) work_ended: Micros,
    /// The latest promised end of the validity.
    pub(super) valid_until: Micros,
    /// The promises of the grant and of each renewal, oldest first.
    promises: Vec<Promise>,
    /// When the holder noticed that the lock was lost.
    pub(in super::super) lost: Option<Micros>,
}

/// A guard's report of how long it is valid.
#[derive(Clone, Copy, Debug)]
struct Promise {
    made_at: Micros,
    until: Micros,
}

impl Hold<'_> {
    pub(in super::super) fn client(&self) -> ClientId {
        self.id.0
    }

    /// Returns the period from the request of the lock to its grant.
    pub(super) fn acquisition(&self) -> Period {
        Period::new(self.requested_at, self.granted_at)
    }

    pub(super) fn was_ever_valid(&self) -> bool {
        self.valid_until > self.granted_at
    }

    /// Returns a time just before the last grant or renewal that the holder had recorded by `at`.
    pub(super) fn confirmed_before(&self, at: Micros, ttl: Micros) -> Micros {
        let Some(promise) = self.promises.iter().rfind(|promise| promise.made_at <= at) else {
            return self.requested_at;
        };

        // A promise ends one TTL, minus the drift, after its request. A tenth of the TTL covers the drift.
        let ttl_with_margin = ttl + ttl / 10;
        promise.until.saturating_sub(ttl_with_margin).max(self.requested_at)
    }

    /// Returns a time just before the attempt that was granted, which excludes the wait for the lock.
    pub(super) fn attempted_at(&self, ttl: Micros) -> Micros {
        self.confirmed_before(self.granted_at, ttl)
    }

    /// Returns a time just before each successful renewal was requested.
    pub(super) fn renewal_requests(&self, ttl: Micros) -> impl Iterator<Item = Micros> {
        // A renewal promises the TTL minus at least 1% of drift.
        let max_validity = ttl * 99 / 100;
        let renewals = self.promises.iter().skip(1);
        renewals.map(move |renewal| renewal.until.saturating_sub(max_validity))
    }

    /// Applies an event that followed the grant.
    fn update(&mut self, event: &Event, at: Micros) {
        if let Event::Renewed { until, .. } = *event {
            self.held_until = until;
            self.valid_until = until;
            self.promises.push(Promise { made_at: at, until });
        } else if let Event::Ended { is_lost, .. } = *event {
            self.held_until = self.held_until.min(at);
            self.work_ended = at;
            // An extended hold ends more than once.
            self.lost = self.lost.or(is_lost.then_some(at));
        } else if let Event::LostAtRelease { .. } = event {
            self.lost.get_or_insert(at);
        }
    }
}

/// Returns the holds in the order of their start. A hold is one client's use of one guard, from the
/// grant through its renewals to its end.
pub(in super::super) fn holds(history: &History) -> Vec<Hold<'_>> {
    let mut holds = Vec::<Hold<'_>>::new();
    let mut index_by_id = BTreeMap::new();
    for entry in &history.entries {
        let Some(id) = entry.event.hold() else { continue };
        let at = entry.at;

        if let Event::Granted { ref lock, mode, token, since, until, .. } = entry.event {
            // `since` is when the acquisition began. It can wait for minutes, but its grant depends
            // only on recent votes, so limit `since` to two TTLs before the grant.
            let requested_at = since.max(at.saturating_sub(micros(history.plan.ttl * 2)));

            // `until` is the end of the validity that the grant promised. The hold and its work end
            // then too, unless a later entry updates them. A killed client records no end.
            let first_promise = Promise { made_at: at, until };
            index_by_id.insert(id, holds.len());
            holds.push(Hold {
                id,
                lock,
                mode,
                token,
                requested_at,
                granted_at: at,
                held_until: until,
                work_ended: until,
                valid_until: until,
                promises: vec![first_promise],
                lost: None,
            });
        } else if let Some(&index) = index_by_id.get(&id) {
            // The entry is about an existing hold, such as its renewal, its end or its loss.
            holds[index].update(&entry.event, at);
        }
    }
    holds
}
