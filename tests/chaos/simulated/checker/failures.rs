//! The histories of schedules that have failed. A seed only repeats until the workload changes.

use std::{fs, path::Path};

use quorumlock::conformance::chaos::{History, check};

#[test]
fn stored_history_fails_only_while_it_is_listed() {
    let chaos = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/chaos");
    let findings = fs::read_to_string(chaos.join("findings.md")).unwrap();
    let files: Vec<_> = fs::read_dir(chaos.join("failures")).unwrap().collect();
    assert!(!files.is_empty());

    for file in files {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let history = History::from_json_lines(&text).unwrap();
        let seed = history.plan.seed.to_string();

        let mut violations = check(&history);
        violations.retain(|finding| finding.excuse.is_none());
        let is_listed = findings.split([' ', ',']).any(|word| word == seed);
        assert_eq!(!violations.is_empty(), is_listed, "seed {seed}: {violations:#?}");
    }
}
