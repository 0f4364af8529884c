//! Compares the scripts' shortcuts for uncontended locks with the general functions, on random states.

mod side;
mod steps;

use std::{cell::RefCell, collections::BTreeSet, thread, time::Duration};

use proptest::{prelude::*, sample::select, test_runner::TestRunner};
use quorumlock::{internal::script::Script, sim::mirrored_script};

use self::{
    side::Side,
    steps::{Group, MARKER_ID, NAMES, OWNERS, Operation, Step, admission, any_step},
};

/// The numbers of sequences. The short run suffices for the mutants.
const SHORT: u32 = 120;
const FULL: u32 = 400;

type Run = fn(&Side, &Group, &str) -> Vec<String>;

/// Two servers, of which only the first takes shortcuts.
struct Comparison {
    tested: Side,
    general: Side,
    is_evicting: bool,
}

fn edited(script: &str, from: &str, to: &str) -> String {
    assert!(script.contains(from), "the script lacks {from}");
    script.replace(from, to)
}

fn without_fast_paths(script: &str) -> String {
    edited(script, "= run_group(", "= (function() return 0, '' end)(")
}

impl Comparison {
    fn plain() -> Self {
        let script = Script::Batch.text();
        let general = without_fast_paths(script);
        Self { tested: Side::start(script), general: Side::start(&general), is_evicting: false }
    }

    fn evicting() -> Self {
        let script = mirrored_script();
        let general = edited(&without_fast_paths(script), "only_group = ", "only_group = '' or ");
        Self { tested: Side::start(script), general: Side::start(&general), is_evicting: true }
    }

    /// Runs random steps on both servers. The first runs its operations through `run`.
    fn assert_equivalent(&self, max_size: usize, run: Run, cases: u32) {
        let kinds = RefCell::new(BTreeSet::new());
        let config =
            ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases) };
        let steps = prop::collection::vec(any_step(self.is_evicting), 1..24);
        let sequences = (select(&["0", "1"][..]), steps);

        let result = TestRunner::new(config).run(&sequences, |(is_single_node, steps)| {
            self.tested.reset();
            self.general.reset();
            for step in admission().into_iter().chain(steps) {
                match step {
                    Step::Run(mut group) => {
                        group.locks.truncate(max_size);
                        kinds.borrow_mut().extend(self.compare(&group, is_single_node, run)?);
                    }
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
    fn compare(
        &self,
        group: &Group,
        is_single_node: &str,
        run: Run,
    ) -> Result<Vec<String>, TestCaseError> {
        let Self { tested, general, .. } = self;

        // A raise follows its owner's acquisition, which has replaced any other owner's entry.
        if self.is_evicting && matches!(group.operation, Operation::Raise { .. }) {
            for (name, _) in &group.locks {
                tested.drop_stale_entry(name);
                general.drop_stale_entry(name);
            }
        }

        // A repeated acquisition only extends a key that has aged, and a script's first write exempts
        // its others from `maxmemory`. The keys must therefore have aged on both servers.
        if general.is_full() {
            thread::sleep(Duration::from_millis(1));
        }

        let may_omit_counters =
            is_single_node == "1" && matches!(group.operation, Operation::Acquire { .. });
        let before = if may_omit_counters { general.state() } else { Vec::new() };
        let replies = general.run_batch(group, is_single_node);
        prop_assert_eq!(&run(tested, group, is_single_node), &replies);

        // On one node, a shortcut acts as if the new counter had expired at once.
        for counter in group.locks.iter().map(|(name, _)| format!("fence:{name}")) {
            let is_new = !before.iter().any(|line| line.starts_with(&counter));
            if may_omit_counters && is_new && tested.command(&["EXISTS", &counter]).into_int() == 0
            {
                general.command(&["DEL", &counter]);
            }
        }

        // A shortcut that issues no token leaves an evicted max to the next operation that does.
        let needs_no_max =
            matches!(group.operation, Operation::Release | Operation::Acquire { idle: "0", .. });
        if self.is_evicting && needs_no_max && group.locks.len() == 1 {
            tested.reconcile_max();
        }

        prop_assert_eq!(tested.state(), general.state());
        Ok(replies)
    }
}

#[test]
fn shortcuts_of_single_operations_match_the_general_functions() {
    Comparison::plain().assert_equivalent(1, Side::run_single, SHORT);
}

#[test]
fn shortcuts_of_batches_match_the_general_functions() {
    Comparison::plain().assert_equivalent(NAMES.len(), Side::run_batch, SHORT);
}

#[test]
fn mirrored_single_operations_match_the_general_functions() {
    Comparison::evicting().assert_equivalent(1, Side::run_batch, SHORT);
}

#[test]
fn mirrored_batches_match_the_general_functions() {
    Comparison::evicting().assert_equivalent(NAMES.len(), Side::run_batch, SHORT);
}

#[test]
#[ignore = "slow"]
fn full_comparison_on_a_plain_server() {
    Comparison::plain().assert_equivalent(1, Side::run_single, FULL);
    Comparison::plain().assert_equivalent(NAMES.len(), Side::run_batch, FULL);
}

#[test]
#[ignore = "slow"]
fn full_comparison_on_an_evicting_server() {
    Comparison::evicting().assert_equivalent(1, Side::run_batch, FULL);
    Comparison::evicting().assert_equivalent(NAMES.len(), Side::run_batch, FULL);
}

/// Random steps rarely produce an entry that outlasts its key.
#[test]
fn grouped_renewal_keeps_a_later_deadline() {
    let side = Side::start(mirrored_script());
    let owner = OWNERS[1];
    let entry = format!("1900000 3 {owner}");
    side.command(&["SET", "lock:a", owner, "PX", "100000"]);
    side.command(&["HSET", "mirror", "=lock:a", &entry]);

    let group = Group { locks: vec![("a", owner)], operation: Operation::Extend { ttl: "200000" } };
    assert_eq!(side.run_batch(&group, "1"), ["1 0 "]);
    assert_eq!(side.command(&["HGET", "mirror", "=lock:a"]).into_text(), Some(entry));
}

#[test]
fn grouped_raise_on_a_full_server_confirms_no_token() {
    let side = Side::start(Script::Batch.text());
    let owner = OWNERS[1];
    // The max already exceeds the token, so the counter is the only write.
    side.command(&["MSET", "marker", MARKER_ID, "max", "900", "lock:a", owner, "fence:a", "65.0"]);
    let group =
        Group { locks: vec![("a", owner)], operation: Operation::Raise { tokens: ["80"; 3] } };

    side.command(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(side.run_batch(&group, "0"), ["5"]);
    side.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(side.run_batch(&group, "0"), ["1 0 "]);
}
