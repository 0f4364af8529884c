//! The two common ways to lock in PostgreSQL without a library, using prepared statements.

use std::{
    collections::HashSet,
    sync::{Mutex, OnceLock},
    thread,
    time::Duration,
};

use tokio_postgres::{Client, NoTls, Statement};

use crate::error::Failure;

const POLL: Duration = Duration::from_millis(2);
const TABLE: &str = "CREATE TABLE IF NOT EXISTS leases \
    (name text PRIMARY KEY, owner int, expires timestamptz NOT NULL DEFAULT '-infinity')";
const INSERT: &str = "INSERT INTO leases (name) VALUES ($1) ON CONFLICT DO NOTHING";

pub const UPDATE: [&str; 2] = [
    "UPDATE leases SET owner = pg_backend_pid(), expires = now() + interval '10 s' \
     WHERE name = $1 AND expires <= now()",
    "UPDATE leases SET expires = '-infinity' WHERE name = $1 AND owner = pg_backend_pid()",
];
pub const ADVISORY: [&str; 2] =
    ["SELECT pg_advisory_lock(hashtext($1))", "SELECT pg_advisory_unlock(hashtext($1))"];

/// One connection, for one task.
pub struct Baseline {
    client: Client,
    acquire: Statement,
    release: Statement,
    /// The names whose row is known to exist.
    inserted: Mutex<HashSet<String>>,
    pair_name: OnceLock<String>,
}

impl Baseline {
    pub async fn connect(url: &str, [acquire, release]: [&str; 2]) -> Result<Self, Failure> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(TABLE).await?;
        Ok(Self {
            acquire: client.prepare(acquire).await?,
            release: client.prepare(release).await?,
            client,
            inserted: Mutex::default(),
            pair_name: OnceLock::new(),
        })
    }

    /// Keeps the name of the first call, so that no measured round includes an `INSERT`.
    pub async fn pair(&self, name: &str) -> Result<(), Failure> {
        let name = self.pair_name.get_or_init(|| name.to_owned());
        self.acquire(name).await?;
        self.release(name).await
    }

    pub async fn acquire(&self, name: &str) -> Result<(), Failure> {
        while self.client.execute(&self.acquire, &[&name]).await? == 0 {
            if self.inserted.lock().expect("no panic").insert(name.to_owned()) {
                self.client.execute(INSERT, &[&name]).await?;
            } else {
                // A runtime timer would add up to a millisecond.
                tokio::task::spawn_blocking(|| thread::sleep(POLL)).await?;
            }
        }
        Ok(())
    }

    pub async fn release(&self, name: &str) -> Result<(), Failure> {
        self.client.execute(&self.release, &[&name]).await?;
        Ok(())
    }
}
