//! The operator's `fleet admit`.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{
    Locker,
    conformance::chaos::{Effect, Stage},
};
use tokio::time::sleep;

use super::{Masters, acl};

impl Masters {
    /// Runs the command once, or twice with an overlap. Other faults can make it fail at any step.
    pub(super) async fn admit(&self, stage: &Stage<'_>) {
        let admit = async |delay| {
            sleep(delay).await;
            // The manual requires the longest TTL that is in use.
            let builder = Locker::builder().urls(&self.urls_of(acl::USER)).ttl(self.ttl);
            let Ok(admission) = builder.prepare_admit().await else { return };
            let _fault =
                stage.named("admit attempt").begin(&stage.all_nodes(), &[Effect::Quarantine]);
            if admission.apply().await.is_ok() {
                stage.confirm();
            }
        };
        let second = stage.dice.chance(50).then(|| stage.dice.any_scale_up_to(self.ttl));
        join_all([Duration::ZERO].into_iter().chain(second).map(admit)).await;
    }
}
