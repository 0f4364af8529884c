//! The rules for readers, and the limits of their excuses.

use quorumlock::conformance::chaos::{ClientId, Effect::*, Event, Fault, Id, Mode, Recipe, Rule};

use super::{A, B, C, Script, script};

/// A hold of a third client.
const D: Id = (3, 0);

impl Script {
    fn read(self, ms: u64, hold: Id, token: Option<u64>) -> Self {
        self.grant_as(ms, hold, "x", Mode::Read, token)
    }

    fn write(self, ms: u64, hold: Id, token: u64) -> Self {
        self.grant_as(ms, hold, "x", Mode::Exclusive, Some(token))
    }

    /// An operator frees the lock's writer, or the reader of this client.
    fn free(self, ms: u64, reader: Option<ClientId>) -> Self {
        let id = (0, u32::try_from(self.0.entries.len()).unwrap());
        let fault = Fault {
            name: "free".to_owned(),
            effects: vec![ForcedRelease],
            nodes: Vec::new(),
            client: reader,
            lock: Some("x".to_owned()),
        };
        self.at(ms, 0, Event::FaultBegan { id, fault }).at(ms, 0, Event::FaultEnded { id })
    }

    fn read_twice(self, ms: u64, hold: Id, changed_by: &[Id]) -> Self {
        self.at(ms, hold.0, Event::ReadTwice { hold, changed_by: changed_by.into() })
    }
}

fn ledger() -> Script {
    script(1).with(Recipe::Ledger).at(100_000, 0, Event::Audited(Vec::new()))
}

#[test]
fn token_of_a_reader_must_exceed_that_of_the_previous_writer() {
    let written = script(1).write(1_000, A, 5).end(2_000, A, false).read(3_000, B, Some(7));
    for token in [6, 7, 8] {
        written.clone().read(4_000, C, Some(token)).violates(&[]);
    }
    written.read(4_000, C, Some(5)).violates(&[Rule::IncreasingTokens]);
}

#[test]
fn token_of_a_writer_must_exceed_that_of_every_earlier_reader() {
    let read = script(1).read(1_000, A, Some(7)).read(2_000, B, Some(5));
    read.clone().write(20_000, C, 8).violates(&[]);
    read.write(20_000, C, 7).violates(&[Rule::IncreasingTokens]);
}

#[test]
fn writer_needs_an_excuse_for_each_reader() {
    let one_freed = script(1).read(1_000, A, None).read(1_000, B, None).free(2_000, Some(A.0));
    one_freed.clone().grant(3_000, D).violates(&[Rule::Exclusion]);
    one_freed.clone().end(2_500, B, false).grant(3_000, D).violates(&[]);
    one_freed.free(2_500, Some(B.0)).grant(3_000, D).violates(&[]);
}

#[test]
fn freed_reader_excuses_no_other_reader_beside_a_writer() {
    let written = script(1).read(1_000, A, None).free(2_000, Some(A.0)).grant(3_000, B);
    written.violates(&[]);
    written.read(4_000, D, None).violates(&[Rule::Exclusion]);
}

#[test]
fn command_for_one_reader_excuses_no_loss_of_another() {
    let readers = script(1).read(1_000, A, None).read(1_000, B, None);
    let revoking = Event::Revoking { lock: "x".to_owned(), reader: Some(A.0) };
    for commanded in [readers.clone().at(2_000, 2, revoking), readers.free(2_000, Some(A.0))] {
        commanded.clone().end(4_000, A, true).violates(&[]);
        commanded.end(4_000, B, true).violates(&[Rule::HolderSurvives]);
    }
}

#[test]
fn release_of_a_reader_must_reveal_a_writer() {
    let paused = script(1).read(1_000, A, None).end(13_000, A, false);
    let confirmed = paused.at(13_001, 1, Event::Confirmed { hold: A });
    confirmed.clone().read(12_000, B, None).violates(&[]);
    confirmed.grant(12_000, B).violates(&[Rule::ReleaseResult]);
}

#[test]
fn lock_has_not_recovered_while_only_readers_enter() {
    let healed = script(1).with(Recipe::Run).at(5_000, 0, Event::Healed);
    let probed = healed.probe(6_000, 1, true).probe(6_000, 2, true);
    probed.grant_as(7_000, A, "hot", Mode::Read, None).violates(&[Rule::Recovery]);
}

#[test]
fn no_fault_excuses_an_earlier_writer_during_a_read() {
    let freed = ledger().write(1_000, A, 5).free(2_000, None).read(3_000, B, Some(6));
    freed.clone().read_twice(4_000, B, &[]).violates(&[]);
    freed.read_twice(4_000, B, &[A]).violates(&[Rule::Ledger]);

    // The servers granted the writer first, although its call returned last.
    let jumped = ledger().read(1_000, B, Some(6)).fault((1_000, 2_000), &[0], &[ClockJump]);
    let swapped = jumped.write(1_000, A, 5);
    swapped.violates(&[]);
    swapped.read_twice(4_000, B, &[A]).violates(&[Rule::Ledger]);
}

#[test]
fn later_writer_during_a_read_needs_the_excuse_of_an_overlap() {
    let changed = ledger().read(1_000, A, Some(5)).write(3_000, B, 6).read_twice(4_000, A, &[B]);
    changed.violates(&[Rule::Exclusion, Rule::Ledger]);
    changed.clone().free(2_000, Some(D.0)).violates(&[Rule::Exclusion, Rule::Ledger]);
    changed.free(2_000, Some(A.0)).violates(&[]);
}

#[test]
fn read_must_not_succeed_after_its_validity() {
    let expired = ledger().read(1_000, A, Some(5)).write(12_000, B, 6);
    expired.violates(&[]);
    expired.read_twice(13_000, A, &[B]).violates(&[Rule::Ledger]);
}
