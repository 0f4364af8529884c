//! Inspects and administers the members directly, so that no network fault interferes.

use std::time::Duration;

use quorumlock::etcd::etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, Error, StatusResponse,
};
use tokio::time::{sleep, timeout};

use crate::support::etcd::Etcds;

pub(super) const ALL: [usize; 3] = [0, 1, 2];
/// Half as long again as the default, for loaded machines. Above 2 s, etcd would lengthen 3 s leases.
const ELECTION_TIMEOUT_MS: &str = "1500";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_mins(2);

pub(super) struct Members(pub(super) Etcds);

impl Members {
    pub(super) fn start() -> Self {
        // Without a pre-vote, a returning follower would depose the leader.
        let arguments =
            ["--unsafe-no-fsync", "--pre-vote=true", "--election-timeout", ELECTION_TIMEOUT_MS];
        Self(Etcds::with_args(ALL.len(), &arguments))
    }

    async fn call<T>(
        &self,
        member: usize,
        request: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
    ) -> Option<T> {
        let call =
            async { request(&mut Client::connect([&self.0.urls()[member]], None).await?).await };
        timeout(REQUEST_TIMEOUT, call).await.ok()?.ok()
    }

    async fn status(&self, member: usize) -> StatusResponse {
        retry("a status", async || self.call(member, Client::status).await).await
    }

    pub(super) async fn term(&self, member: usize) -> u64 {
        self.status(member).await.raft_term()
    }

    /// Returns the leader among these running members, and its term.
    pub(super) async fn leader(&self, running: &[usize]) -> (usize, u64) {
        let find = async || {
            for member in running {
                let status = self.status(*member).await;
                if status.leader() == id(&status) {
                    return Some((*member, status.raft_term()));
                }
            }
            None
        };
        retry("a leader", find).await
    }

    /// Waits until each member serves a linearizable read.
    pub(super) async fn wait_until_serving(&self, members: &[usize]) {
        for member in members {
            let read = async |client: &mut Client| client.get("health", None).await;
            retry("a read", async || self.call(*member, read).await).await;
        }
    }

    /// Waits until a member that has rejoined has no proposal in flight.
    ///
    /// A deposed leader revokes 16 leases at a time. Proposals that it made as the leader are lost,
    /// and delay the remaining revocations until they time out several seconds later. One sample
    /// could fall between two batches, and the clients' own proposals interrupt a series of samples.
    pub(super) async fn wait_for_proposals(&self, member: usize) {
        let mut idle_samples = 0;
        let is_idle = async || {
            let pending = self.0.metric(member, "etcd_server_proposals_pending");
            idle_samples += u32::from(pending == Some(0));
            (idle_samples == 5).then_some(())
        };
        retry("the end of the proposals", is_idle).await;
    }

    /// Returns whether the transfer succeeded, which requires that `from` is still the leader.
    pub(super) async fn move_leader(&self, from: usize, to: usize) -> bool {
        let target = id(&self.status(to).await);
        self.call(from, async |client| client.move_leader(target).await).await.is_some()
    }

    /// Discards all revisions but the current one, and returns whether that succeeded.
    pub(super) async fn compact(&self, member: usize) -> bool {
        let revision = self.status(member).await.header().unwrap().revision();
        let options = CompactionOptions::new().with_physical();
        self.call(member, async |client| client.compact(revision, Some(options)).await)
            .await
            .is_some()
    }

    pub(super) async fn defragment(&self, member: usize) {
        self.call(member, Client::defragment).await;
    }

    /// Raises or disarms the alarm of a full database.
    pub(super) async fn alarm(&self, member: usize, action: AlarmAction) {
        let mut options = AlarmOptions::new();
        options.with_member(id(&self.status(member).await));
        let alarm = async |client: &mut Client| {
            client.alarm(action, AlarmType::Nospace, Some(options.clone())).await
        };
        retry("the alarm", async || self.call(member, &alarm).await).await;
    }
}

fn id(status: &StatusResponse) -> u64 {
    status.header().unwrap().member_id()
}

async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            if let Some(result) = attempt().await {
                return result;
            }
            sleep(POLL).await;
        }
    };
    timeout(LIMIT, attempts).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}
