//! The schedules that complete a search.

use std::{
    env, fs,
    process::{Command, Output},
    time::Duration,
};

use quorumlock::{
    conformance::{
        Suite,
        chaos::{Coverage, DISRUPTION, History, STALE_WRITE, Summary},
    },
    store::MemoryStore,
};

fn total(faults: &[(&str, u64)]) -> Summary {
    let faults = faults.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
    Summary { faults, ..Summary::default() }
}

#[test]
fn search_is_complete_only_after_the_stale_write_and_every_fault() {
    let next = |faults| Coverage::default().next_faults(&total(faults)).unwrap();
    assert_eq!(next(&[("crash", 1)]).unwrap(), [STALE_WRITE]);
    assert_eq!(next(&[(STALE_WRITE, 1), ("crash", 1), ("flush", 0)]).unwrap(), ["flush"]);
    assert_eq!(next(&[(STALE_WRITE, 1), ("crash", 1), ("flush", 1)]), None);
}

#[test]
fn search_fails_after_five_schedules_without_progress() {
    let two_missing = total(&[(STALE_WRITE, 1), ("crash", 0), ("flush", 0)]);
    let one_missing = total(&[(STALE_WRITE, 1), ("crash", 1), ("flush", 0)]);

    let mut coverage = Coverage::default();
    for total in [&two_missing, &one_missing] {
        for _ in 0..5 {
            assert!(coverage.next_faults(total).unwrap().is_some());
        }
    }
    assert_eq!(coverage.next_faults(&one_missing).unwrap_err(), "5 schedules never met: flush");
}

/// The following tests also run this one in a child process, to set its variables.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn store_passes_with_a_harmless_disruption() {
    let store = MemoryStore::new();
    let suite = Suite::new(move || store.clone()).disruption(async || ());
    suite.chaos_seed(0).chaos(Duration::ZERO).await.unwrap();
}

fn search_store(variables: &[(&str, &str)]) -> Output {
    Command::new(env::current_exe().unwrap())
        .args(["--ignored", "store_passes_with_a_harmless_disruption"])
        .envs(variables.iter().copied())
        .output()
        .unwrap()
}

#[test]
#[ignore = "slow"]
fn store_meets_every_fault_and_the_stale_write_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().to_str().unwrap();
    let output = search_store(&[("CHAOS_ALL_FAULTS", "1"), ("CHAOS_OUT", out)]);
    assert!(output.status.success(), "{output:?}");

    let mut total = Summary::default();
    let mut scripted_rejections = 0;
    for file in fs::read_dir(out).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let history = History::from_json_lines(&text).unwrap();
        assert_eq!(history.declared_faults.len(), 9);

        let summary = Summary::new(&history, &[]);
        total.add(&summary);
        if history.plan.is_stale_write() {
            scripted_rejections += summary.stale_writes;
        }
    }
    assert_eq!(total.missing_faults().next(), None);
    assert_eq!(scripted_rejections, 1);
    assert_eq!(total.kills, total.faults[DISRUPTION]);
}

#[test]
fn store_refuses_a_fault_that_it_cannot_draw() {
    for faults in ["partiton", "client kill", "partition,stale write"] {
        let output = search_store(&[("CHAOS_FAULT", faults)]);
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(!output.status.success() && stdout.contains("cannot draw"), "{stdout}");
    }
}
