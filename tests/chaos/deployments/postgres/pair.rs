//! The two servers, their poolers and the replication between them.

use std::{
    cell::{Ref, RefCell},
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use super::{
    schema::USER,
    server::{Environment, Postgres, pgbouncer::PgBouncer, url_of},
};
use crate::support::{
    Proxy,
    wall_clock::{WallClock, build_shim},
};

const REPLICATION_LIMIT: Duration = Duration::from_mins(1);

pub(super) struct Pair {
    /// The clients' address.
    pub(super) front: Proxy,
    /// The standby's address for the primary.
    pub(super) replication: Proxy,
    /// Both servers use this clock. A step while no server is the primary amounts to a skew.
    pub(super) clock: WallClock,
    pub(super) is_synchronous: bool,
    is_pooled: bool,
    /// The primary comes first.
    hosts: RefCell<Vec<Host>>,
    environment: Environment,
    _clock_dir: TempDir,
}

struct Host {
    pooler: Option<PgBouncer>,
    server: Postgres,
}

impl Pair {
    /// Starts the primary.
    pub(super) fn start(is_synchronous: bool, is_pooled: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // The servers may run as another user.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let clock = WallClock::create(dir.path().join("clock"));
        let shim = build_shim(dir.path()).expect("a C compiler for the clock shim");
        let environment = vec![("LD_PRELOAD", shim), ("QUORUMLOCK_CLOCK", clock.path().into())];
        let (front, replication) = (Proxy::start(0), Proxy::start(0));
        let settings = [
            &format!("primary_conninfo='{}'", url_of(replication.port())),
            "wal_keep_size=1GB",
            "wal_retrieve_retry_interval=100ms",
        ];
        let primary = Postgres::with_environment(&settings, environment.clone());
        replication.retarget(primary.port());
        let pair = Self {
            front,
            replication,
            clock,
            is_synchronous,
            is_pooled,
            hosts: RefCell::default(),
            environment,
            _clock_dir: dir,
        };
        pair.add(primary);
        pair.move_address();
        pair
    }

    fn add(&self, server: Postgres) {
        let pooler = self.is_pooled.then(|| PgBouncer::for_user(&server, USER));
        self.hosts.borrow_mut().push(Host { pooler, server });
    }

    pub(super) fn primary(&self) -> Ref<'_, Postgres> {
        Ref::map(self.hosts.borrow(), |hosts| &hosts[0].server)
    }

    /// Replaces the standby with a new copy of the primary.
    pub(super) fn add_standby(&self) {
        self.hosts.borrow_mut().truncate(1);
        self.replication.cut_and_pass();
        let port = self.replication.port();
        self.add(Postgres::standby_with_environment(port, self.environment.clone()));
    }

    /// Directs new connections to the primary or its pooler.
    pub(super) fn move_address(&self) {
        let Host { pooler, server } = &self.hosts.borrow()[0];
        self.front.retarget(pooler.as_ref().map_or(server.port(), PgBouncer::port));
    }

    /// Restarts the primary's pooler. Returns false if there is none.
    pub(super) fn restart_pooler(&self) -> bool {
        if self.is_pooled {
            drop(self.hosts.borrow_mut()[0].pooler.take());
            let pooler = PgBouncer::for_user(&self.primary(), USER);
            self.hosts.borrow_mut()[0].pooler = Some(pooler);
            self.move_address();
        }
        self.is_pooled
    }

    /// Swaps the roles of the servers, after the primary has stopped accepting writes. The new
    /// primary commits without a standby.
    pub(super) fn promote(&self) {
        self.hosts.borrow_mut().swap(0, 1);
        let primary = self.primary();
        configure(&primary, "synchronous_standby_names", "");
        assert_eq!(primary.sql("SELECT pg_promote()"), "t");
        self.replication.retarget(primary.port());
        self.replication.cut_and_pass();
    }

    /// Sets whether commits wait for the standby, and waits until it has all earlier commits.
    pub(super) fn set_synchronous(&self, is_synchronous: bool) {
        let (names, state) = if is_synchronous { ("*", "sync") } else { ("", "async") };
        // Commits must not wait for a standby that is still behind.
        self.catch_up();
        configure(&self.primary(), "synchronous_standby_names", names);
        self.until_standby(&format!("sync_state = '{state}'"));
        self.catch_up();
    }

    /// Waits until the standby has all commits.
    pub(super) fn catch_up(&self) {
        self.replication.pass();
        let position = self.primary().sql("SELECT pg_current_wal_flush_lsn()");
        self.until_standby(&format!("flush_lsn >= '{position}'"));
    }

    fn until_standby(&self, condition: &str) {
        let query = format!(
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND {condition}"
        );
        let started = Instant::now();
        while self.primary().sql(&query) == "0" {
            assert!(started.elapsed() < REPLICATION_LIMIT, "no standby has {condition}");
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Changes a setting of a running server.
pub(super) fn configure(server: &Postgres, name: &str, value: &str) {
    server.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
    server.sql("SELECT pg_reload_conf()");
}
