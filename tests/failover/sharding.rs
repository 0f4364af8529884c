//! The recipe in `LockerBuilder::key_prefix` that spreads locks over the shards of a Cluster.

use quorumlock::{ConnectError, Locker};

use crate::support::deployment::{Cluster, Deployment};

const PREFIXES: [&str; 3] = ["{locks-0}:", "{locks-1}:", "{locks-2}:"];

struct Shards(Vec<Locker>);

impl Shards {
    async fn connect(url: &str) -> Result<Self, ConnectError> {
        let mut lockers = Vec::new();
        for prefix in PREFIXES {
            // Unlike the recipe, the test skips the startup quarantine.
            lockers
                .push(Locker::builder().urls(url).key_prefix(prefix).new_fleet().connect().await?);
        }
        Ok(Self(lockers))
    }

    fn locker(&self, name: &str) -> &Locker {
        let slot = fred::util::redis_keyslot(name.as_bytes());
        &self.0[usize::from(slot) % self.0.len()]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_tags_spread_locks_over_all_shards_and_keep_them_exclusive() {
    let cluster = Cluster::form(PREFIXES.map(|_| Cluster::node(&[])).into(), PREFIXES.len());
    let holder = Shards::connect(&cluster.url()).await.unwrap();
    let rival = Shards::connect(&cluster.url()).await.unwrap();

    let mut guards = Vec::new();
    for name in (0..30).map(|order| format!("orders:{order}")) {
        guards.push(holder.locker(&name).acquire_fenced(&name).await.unwrap());
        // The rival selects its client with the server's hash, as another language would.
        let slot = cluster.servers()[0].command(&["CLUSTER", "KEYSLOT", &name]).into_int();
        let index = usize::try_from(slot).unwrap() % PREFIXES.len();
        let error = rival.0[index].try_acquire(&name).await.unwrap_err();
        assert!(error.is_contended(), "{name}: {error}");
    }

    for server in cluster.servers() {
        let keys = server.keys();
        let has_locks = |prefix: &&str| {
            keys.iter().any(|key| key.starts_with(*prefix) && key.contains("lock:orders:"))
        };
        assert_eq!(PREFIXES.into_iter().filter(has_locks).count(), 1, "{keys:?}");
    }
}
