//! The histories of schedules that have failed. A seed only repeats until the workload changes.

use std::{fs, path::Path};

use quorumlock::conformance::chaos::{History, check};

#[test]
fn stored_history_fails_only_while_it_is_listed_as_unresolved() {
    let chaos = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/chaos");
    let unresolved = fs::read_to_string(chaos.join("unresolved.md")).unwrap();
    let files: Vec<_> = fs::read_dir(chaos.join("failures")).unwrap().collect();
    assert!(!files.is_empty());

    for file in files {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let history = History::from_json_lines(&text).unwrap();
        let schedule = format!("{}, seed {},", history.profile.name, history.plan.seed);

        let mut violations = check(&history);
        violations.retain(|finding| finding.excuse.is_none());
        let is_listed = unresolved.contains(&schedule);
        assert_eq!(!violations.is_empty(), is_listed, "{schedule} {violations:#?}");
    }
}
