//! The public suite passes a correct store, and names the rule that a broken one violates.

use quorumlock::{
    conformance::{Failures, Suite},
    store::{self, Entry, MemoryStore, Store, Stored},
};
use tokio::time::sleep;

use crate::{
    directory::{Directory, Race},
    model::{Defect, Model},
    support::timing::{HOUR, MINUTE, SECOND},
};

fn suite(defect: Option<Defect>) -> Suite<Model> {
    let model = Model::default();
    model.state().defect = defect;
    let shared = model.clone();
    Suite::new(move || shared.clone()).disruption(move || {
        let model = model.clone();
        async move {
            model.state().is_down = true;
            sleep(SECOND).await;
            model.fail_over();
            model.state().is_down = false;
        }
    })
}

#[tokio::test(start_paused = true)]
async fn correct_store_passes() {
    suite(None).check_contract().await.unwrap();
}

/// Its writes wait for a timer, and its reads never await.
#[derive(Clone, Default)]
struct SlowWrites(MemoryStore);

impl Store for SlowWrites {
    async fn get(&self, key: &str) -> store::Result<Option<Stored>> {
        self.0.get(key).await
    }

    async fn put(
        &self,
        key: &str,
        expected: Option<u64>,
        entry: &Entry,
    ) -> store::Result<Option<u64>> {
        sleep(SECOND / 1_000).await;
        self.0.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> store::Result<bool> {
        self.0.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> store::Result<Vec<(String, Stored)>> {
        self.0.list(prefix).await
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_awaits_only_in_writes_passes_in_paused_time() {
    let store = SlowWrites::default();
    Suite::new(move || store.clone()).check_contract().await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_broken_rule_is_reported() {
    for (defect, case) in [
        (Defect::StaleReads, "rule_1_concurrent"),
        (Defect::TruncatedList, "rule_1_listing"),
        (Defect::UnconditionalUpdate, "rule_2"),
        (Defect::UpdateRecreates, "rule_2"),
        (Defect::SlowDeletion, "rule_2_deletion"),
        (Defect::UnconditionalSweep, "rule_2_sweep"),
        (Defect::SweepResetsVersions, "rule_3_versions_increase_after"),
        (Defect::FixedQuarantine, "rule_6_lost"),
        (Defect::VersionsRestart, "rule_3"),
        (Defect::HugeVersions, "rule_3"),
        (Defect::AgeRoundedUp, "rule_4"),
        (Defect::NeverExpires, "rule_5"),
        (Defect::EarlyExpiry, "rule_6_entries"),
        (Defect::NoQuarantine, "rule_6_lost"),
        (Defect::ConstantGeneration, "rule_6_lost"),
        (Defect::IgnoresCase, "rule_7"),
        (Defect::FailureIsConflict, "rule_8"),
        (Defect::LeaksTransaction, "rule_9"),
    ] {
        let Err(failures) = suite(Some(defect)).run().await else { panic!("{defect:?} passed") };
        let is_named = failures.as_slice().iter().any(|failure| failure.case.starts_with(case));
        assert!(is_named, "{defect:?}: {failures}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn store_that_reports_its_lost_writes_passes_the_fault_search() {
    suite(None).chaos_seed(0).chaos(MINUTE).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fault_search_alone_rejects_broken_stores() {
    for defect in [Defect::UnconditionalUpdate, Defect::NoQuarantine, Defect::VersionsRestart] {
        let result = suite(Some(defect)).chaos_seed(0).chaos(10 * HOUR).await;
        let Err(failures) = result else { panic!("{defect:?} passed") };
        let report = failures.to_string();
        let is_complete = ["violates", " client ", "CHAOS_SEED="].map(|text| report.contains(text));
        assert_eq!(is_complete, [true; 3], "{defect:?}: {report}");
    }
}

async fn check_directory(race: Option<Race>) -> Result<(), Failures> {
    let store = Directory::new(race);
    Suite::new(move || store.clone()).check_contract().await
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn correct_store_without_awaits_passes() {
    check_directory(None).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_race_between_threads_is_reported() {
    for (race, case) in [
        (Race::NoLock, "rule_1_concurrent"),
        (Race::RewritesInPlace, "rule_1_reads"),
        (Race::VersionBeforeLock, "rule_3_concurrent"),
    ] {
        let Err(failures) = check_directory(Some(race)).await else { panic!("{race:?} passed") };
        let is_named = failures.as_slice().iter().any(|failure| failure.case.starts_with(case));
        assert!(is_named, "{race:?}: {failures}");
    }
}
