//! A connection pooler in front of a test server.

use std::{fs, net::TcpStream, process::Child};

use tempfile::TempDir;

use super::{Postgres, SUPERUSER, programs::launch, url_of, user::Unprivileged};
use crate::process::{find_on_path, free_port};

/// A `PgBouncer`, by default in transaction mode. It is stopped when dropped.
#[derive(Debug)]
pub struct PgBouncer {
    child: Child,
    port: u16,
    _dir: TempDir,
}

impl PgBouncer {
    #[track_caller]
    pub fn start(server: &Postgres) -> Self {
        Self::for_user(server, SUPERUSER)
    }

    /// Starts a pooler that connects to the server as `user`, whichever user a client names.
    #[track_caller]
    pub fn for_user(server: &Postgres, user: &str) -> Self {
        Self::launch(
            server,
            &format!("user={user}"),
            "pool_mode = transaction\ndefault_pool_size = 8",
        )
    }

    /// Starts a pooler in its default mode, with one server connection. `options` apply to the database.
    #[track_caller]
    pub fn with_session_pools(server: &Postgres, options: &str) -> Self {
        Self::launch(server, &format!("user={SUPERUSER} {options}"), "default_pool_size = 1")
    }

    #[track_caller]
    fn launch(server: &Postgres, database_options: &str, pools: &str) -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a temporary directory"), free_port());
        // Round robin moves clients between server connections, which exposes any use of session state.
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} {database_options}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             {pools}\nmax_client_conn = 500\n\
             server_round_robin = 1\nserver_login_retry = 0.1\n",
            server.port
        );
        let (user, file) = (Unprivileged::find(), dir.path().join("pgbouncer.ini"));
        fs::write(&file, config).expect("a writable directory");
        user.give(dir.path());
        user.give(&file);
        let program = find_on_path("pgbouncer").unwrap_or_else(|| "/usr/sbin/pgbouncer".into());
        assert!(program.exists(), "these tests need PgBouncer: `apt-get install pgbouncer`");
        // In a shell's background job, it would ignore `QUIT`.
        let mut command = user.command(&program, Some("KILL"));
        command.arg(file);
        let child = launch(command, dir.path(), || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { child, port, _dir: dir }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn url(&self) -> String {
        url_of(self.port)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
