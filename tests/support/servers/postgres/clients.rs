//! Connections and client programs for a test server.

use std::process::{Child, Command, Stdio};

use quorumlock::fenced::sql::MIGRATION;
use tokio_postgres::{Client, Config, NoTls};

use super::{
    Postgres, SUPERUSER,
    programs::{binary, output_of},
    user::Unprivileged,
};
use crate::process::spawn;

impl Postgres {
    /// Starts one of PostgreSQL's client programs in a directory that it may write to. It is killed when dropped.
    pub fn spawn_client(&self, program: &str, args: &[&str]) -> ClientProgram {
        let mut command = Unprivileged::find().command(&binary(program), Some("KILL"));
        command.args(["-d", &self.tcp_url()]).args(args).current_dir(self.dir.path());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        ClientProgram(spawn(command))
    }

    /// Runs SQL as the superuser, and returns the rows as text.
    #[track_caller]
    pub fn sql(&self, sql: &str) -> String {
        self.psql(&["-c", sql])
    }

    /// Runs a script in one transaction. It may be too long for a command line.
    #[track_caller]
    pub fn load(&self, script: &str) {
        self.psql(&["-1", "-v", "ON_ERROR_STOP=1", "-f", &self.write("script.sql", script)]);
    }

    #[track_caller]
    fn psql(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(binary("psql"));
        // DDL can deadlock with a client's background calls. The client must be the one to retry.
        command.env("PGOPTIONS", "-c deadlock_timeout=1min");
        output_of(command.args(["-XqAt", "-d", &self.url()]).args(arguments))
    }

    /// Runs `pg_dump` as the user in `url`, and returns SQL that [`sql`](Self::sql) can load.
    #[track_caller]
    pub fn dump(url: &str, arguments: &[&str]) -> String {
        let mut command = Command::new(binary("pg_dump"));
        let dump = output_of(command.args(["--inserts", "-d", url]).args(arguments));
        dump.lines().filter(|line| !line.starts_with('\\')).collect::<Vec<_>>().join("\n")
    }

    /// Opens a connection. Its background task exits when the client is dropped.
    pub async fn connect(&self) -> Client {
        let mut config = Config::new();
        config.host_path(self.dir.path()).port(self.port).user(SUPERUSER).dbname("postgres");
        let (client, connection) = config.connect(NoTls).await.expect("a connection");
        tokio::spawn(async move { connection.await.ok() });
        client
    }

    /// Opens a connection and creates the fence table.
    pub async fn migrated(&self) -> Client {
        let client = self.connect().await;
        client.batch_execute(MIGRATION).await.expect("the migration");
        client
    }
}

#[derive(Debug)]
pub struct ClientProgram(Child);

impl Drop for ClientProgram {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
