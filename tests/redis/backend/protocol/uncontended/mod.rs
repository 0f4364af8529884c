//! The lock script skips the operations' functions, and some reads, for locks that involve no other owner.
//! These tests check on random states that skipping them changes nothing.

mod side;
mod steps;

use std::{cell::RefCell, collections::BTreeSet, thread, time::Duration};

use proptest::{prelude::*, test_runner::TestRunner};
use quorumlock::internal::script::Script;

use self::{
    side::Side,
    steps::{Group, MARKER_ID, OWNERS, Operation, Step, admission, any_step},
};

/// The numbers of sequences. The short run suffices for the mutants.
const SHORT: u32 = 120;
const FULL: u32 = 800;

/// Two servers, of which only the first skips anything.
struct Comparison {
    tested: Side,
    general: Side,
    is_evicting: bool,
}

fn edited(script: &str, from: &str, to: &str) -> String {
    assert!(script.contains(from), "the script lacks {from}");
    script.replace(from, to)
}

fn without_skipping(script: &str) -> String {
    let script = edited(script, "local may_have_counters = ", "local may_have_counters = true or ");
    let script = edited(&script, "local has_queues = ", "local has_queues = true or ");
    edited(&script, "'extend' and redis.acl_check_cmd", "'extend' and false")
}

impl Comparison {
    fn new(is_evicting: bool) -> Self {
        let script = Script::Lock.text();
        let tested = Side::start(script, is_evicting);
        let general = Side::start(&without_skipping(script), is_evicting);
        Self { tested, general, is_evicting }
    }

    /// Runs random steps on both servers.
    fn assert_equivalent(&self, cases: u32) {
        let kinds = RefCell::new(BTreeSet::new());
        let config =
            ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases) };
        let steps = prop::collection::vec(any_step(self.is_evicting), 1..24);

        let result = TestRunner::new(config).run(&steps, |steps| {
            self.tested.reset();
            self.general.reset();
            for step in admission().into_iter().chain(steps) {
                match step {
                    Step::Run(group) => kinds.borrow_mut().extend(self.compare(&group)?),
                    Step::Command(words) => {
                        let words: Vec<_> = words.iter().map(String::as_str).collect();
                        let reply = self.tested.command(&words);
                        prop_assert_eq!(reply, self.general.command(&words));
                    }
                }
            }
            Ok(())
        });
        result.unwrap_or_else(|failure| panic!("{failure}"));

        let kinds = kinds.into_inner();
        let mut expected = vec!["0", "1 0 ", "1 1 ", "1 65 ", "2", "3", "5"];
        if cases == FULL {
            expected.push("1 6000000001 ");
        }
        assert!(expected.iter().all(|kind| kinds.contains(*kind)), "one-sided: {kinds:?}");
    }

    /// Checks that a group has the same replies and effects on both servers, and returns the replies.
    fn compare(&self, group: &Group) -> Result<Vec<String>, TestCaseError> {
        let Self { tested, general, .. } = self;

        // A repeated acquisition only extends a key that has aged, and a script's first write exempts
        // its others from `maxmemory`. The keys must therefore have aged on both servers.
        if general.is_full() {
            thread::sleep(Duration::from_millis(1));
        }

        let replies = general.run(group);
        prop_assert_eq!(&tested.run(group), &replies);

        // A release that needs no function leaves the max and its copy as they are.
        if self.is_evicting {
            tested.reconcile_max();
            general.reconcile_max();
        }

        prop_assert_eq!(tested.state(), general.state());
        Ok(replies)
    }
}

#[test]
fn skipping_changes_nothing_on_a_plain_server() {
    Comparison::new(false).assert_equivalent(SHORT);
}

#[test]
fn skipping_changes_nothing_on_an_evicting_server() {
    Comparison::new(true).assert_equivalent(SHORT);
}

#[test]
#[ignore = "slow"]
fn full_comparison_on_a_plain_server() {
    Comparison::new(false).assert_equivalent(FULL);
}

#[test]
#[ignore = "slow"]
fn full_comparison_on_an_evicting_server() {
    Comparison::new(true).assert_equivalent(FULL);
}

/// Random steps rarely produce an entry that outlasts its key.
#[test]
fn renewal_keeps_the_later_deadline_and_sequence_number_of_its_entry() {
    let side = Side::start(Script::Lock.text(), true);
    let owner = OWNERS[1];
    let entry = format!("1900000 3 {owner}");
    side.command(&["SET", "lock:a", owner, "PX", "100000"]);
    side.command(&["HSET", "mirror", "=lock:a", &entry]);

    let group = Group { locks: vec![("a", owner)], operation: Operation::Extend { ttl: "200000" } };
    assert_eq!(side.run(&group), ["1 0 "]);
    assert_eq!(side.command(&["HGET", "mirror", "=lock:a"]).into_text(), Some(entry));
}

#[test]
fn raise_on_a_full_server_confirms_no_token() {
    let side = Side::start(Script::Lock.text(), false);
    let owner = OWNERS[1];
    // The max already exceeds the token, so the counter is the only write.
    side.command(&["MSET", "marker", MARKER_ID, "max", "900", "lock:a", owner, "fence:a", "65.0"]);
    let group =
        Group { locks: vec![("a", owner)], operation: Operation::Raise { tokens: ["80"; 3] } };

    side.command(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(side.run(&group), ["5"]);
    side.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(side.run(&group), ["1 0 "]);
}

#[test]
fn tokens_are_exact_around_the_halves_of_their_text() {
    let side = Side::start(Script::Lock.text(), false);
    let marker = format!("{MARKER_ID}\nfloor: 0");
    let operation = Operation::Acquire { idle: "200000", sequence: "0" };
    let group = Group { locks: vec![("a", OWNERS[0]), ("b", OWNERS[0])], operation };

    for max in [99_999_998_u64, 4_294_967_294, 9_007_199_199_999_998, 9_007_199_254_740_989] {
        side.reset();
        side.command(&["MSET", "marker", &marker, "max", &max.to_string()]);
        assert_eq!(side.run(&group), [format!("1 {} ", max + 1), format!("1 {} ", max + 2)]);
        assert_eq!(side.command(&["GET", "max"]).into_text(), Some((max + 2).to_string()));
    }
}

#[test]
fn max_beyond_the_largest_token_gives_no_token() {
    let side = Side::start(Script::Lock.text(), false);
    let marker = format!("{MARKER_ID}\nfloor: 0");
    let operation = Operation::Acquire { idle: "200000", sequence: "0" };
    let group = Group { locks: vec![("a", OWNERS[0])], operation };

    for max in (1_u64 << 53)..(1 << 53) + 4 {
        side.reset();
        side.command(&["MSET", "marker", &marker, "max", &max.to_string()]);
        for _ in 0..3 {
            assert_eq!(side.run(&group), ["5"]);
        }
    }
}

#[test]
fn single_node_deletes_a_counter_that_its_token_has_passed() {
    let side = Side::start(Script::Lock.text(), false);
    side.command(&[
        "MSET",
        "marker",
        &format!("{MARKER_ID}\nfloor: 0"),
        "max",
        "70",
        "fence:a",
        "65",
    ]);

    let operation = Operation::Acquire { idle: "1", sequence: "0" };
    assert_eq!(side.run(&Group { locks: vec![("a", OWNERS[0])], operation }), ["1 66 "]);
    assert_eq!(side.command(&["EXISTS", "fence:a"]).into_int(), 0);
    assert!(side.command(&["PTTL", "lock:a"]).into_int() > 0);
}

#[test]
fn each_raise_of_a_call_stores_its_own_token() {
    let side = Side::start(Script::Lock.text(), false);
    let owner = OWNERS[1];
    side.command(&["MSET", "marker", MARKER_ID, "lock:a", owner, "lock:b", owner]);

    let operation = Operation::Raise { tokens: ["66", "80", "900"] };
    assert_eq!(
        side.run(&Group { locks: vec![("a", owner), ("b", owner)], operation }),
        ["1 0 "; 2]
    );
    let stored =
        ["fence:a", "fence:b", "max"].map(|key| side.command(&["GET", key]).into_text().unwrap());
    assert_eq!(stored, ["66", "80", "80"]);
}

#[test]
fn one_grant_in_16_sweeps_the_mirror() {
    let side = Side::start(Script::Lock.text(), true);
    side.command(&["HSET", "mirror", "=lock:crashed", "5 0 owner"]);
    side.command(&["SET", "marker", MARKER_ID]);

    let operation = Operation::Acquire { idle: "0", sequence: "0" };
    for (lock, entries_left) in [(("a", OWNERS[1]), 1), (("b", OWNERS[2]), 0)] {
        assert_eq!(side.run(&Group { locks: vec![lock], operation }), ["1 0 "]);
        assert_eq!(side.command(&["HEXISTS", "mirror", "=lock:crashed"]).into_int(), entries_left);
    }
}
