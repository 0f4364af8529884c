//! Users that are replaced while their sessions stay open, as Vault does at the end of each lease.

use std::{
    future::ready,
    sync::{Arc, Mutex},
};

use quorumlock::{Credentials, internal::conformance::renewed};

use super::*;
use crate::support::timing::MS;

/// Issues members of the role that owns the schema, and counts the logins.
#[derive(Clone, Default)]
struct Vault(Arc<Mutex<(String, u64)>>);

impl Vault {
    async fn start() -> (Postgres, Self, Locker) {
        let server = Postgres::start();
        server.sql("CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app");
        let vault = Self::default();
        vault.issue(&server, "user_0");
        server.sql("ALTER ROLE user_0 SET role app");
        vault.settings(&server).connect().await.unwrap().shutdown().await;

        // This user only inherits the privileges, and loses them when it is dropped.
        vault.issue(&server, "user_1");
        let locker = vault.settings(&server).renew_every(MS(200)).connect().await.unwrap();
        (server, vault, locker)
    }

    fn settings(&self, server: &Postgres) -> LockerBuilder {
        let vault = self.clone();
        builder(&url_of(server.port())).credentials(move |_| {
            let (user, logins) = &mut *vault.0.lock().unwrap();
            *logins += 1;
            ready(Ok::<_, !>(Credentials::new(&*user, "unused")))
        })
    }

    fn issue(&self, server: &Postgres, user: &str) {
        server.sql(&format!("CREATE USER {user} IN ROLE app"));
        user.clone_into(&mut self.0.lock().unwrap().0);
    }

    fn logins(&self) -> u64 {
        self.0.lock().unwrap().1
    }
}

/// Uses every connection of the client.
async fn try_many(locker: &Locker) -> Result<(), AcquireError> {
    let names: Vec<_> = (0..20).map(|number| format!("lock:{number}")).collect();
    let results = join_all(names.iter().map(|name| locker.try_acquire(name))).await;
    for result in results {
        result?.release().await.unwrap();
    }
    Ok(())
}

#[tokio::test]
async fn dropped_user_fails_no_call_and_keeps_its_locks() {
    let (server, vault, locker) = Vault::start().await;
    let guard = locker.acquire("held").await.unwrap();
    try_many(&locker).await.unwrap();

    vault.issue(&server, "user_2");
    server.sql("DROP USER user_1");
    try_many(&locker).await.unwrap();
    renewed(&guard).await;
    renewed(&guard).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn login_that_arrives_after_the_drop_keeps_the_locks() {
    let (server, vault, locker) = Vault::start().await;
    let guard = locker.acquire("held").await.unwrap();

    server.sql("DROP USER user_1");
    timeout(LIMIT, guard.at_risk()).await.unwrap();
    vault.issue(&server, "user_2");
    renewed(&guard).await;
    drop(locker.acquire("new").await.unwrap());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn lasting_denial_causes_no_storm_of_connections() {
    const CONNECTIONS: u64 = 4;
    let (server, vault, locker) = Vault::start().await;
    let _guard = locker.acquire("held").await.unwrap();
    try_many(&locker).await.unwrap();

    let before = vault.logins();
    let started = Instant::now();
    server.sql("REVOKE app FROM user_1");
    for _ in 0..30 {
        try_many(&locker).await.unwrap_err();
    }
    let limit = CONNECTIONS * (1 + started.elapsed().as_secs());
    let attempts = vault.logins() - before;
    assert!((1..=limit).contains(&attempts), "{attempts}");
}

#[tokio::test]
async fn denial_of_the_statistics_is_no_reason_to_log_in_again() {
    let (server, vault, locker) = Vault::start().await;
    try_many(&locker).await.unwrap();
    server.sql("REVOKE SELECT ON pg_stat_replication FROM PUBLIC");
    let before = vault.logins();
    for _ in 0..3 {
        locker.diagnose().await;
    }
    assert_eq!(vault.logins(), before);
}
