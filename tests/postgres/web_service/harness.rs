//! Starts replicas of the example and their servers, and sends them HTTP requests.

use std::{
    cell::Cell,
    env, io,
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_postgres::Client;

use crate::support::{
    Proxy,
    client::start_fleet,
    futures::{eventually_async, eventually_resolves},
    postgres::{Postgres, url_of},
    process::{free_port, mortal_command, server_binary, spawn},
    timing::MINUTE,
};

#[path = "../../../examples/web_service.rs"]
mod example;

const REPLICA_VARIABLE: &str = "QUORUMLOCK_TEST_REPLICA";
pub(super) const POLL: Duration = Duration::from_millis(10);

/// The entry point of replica processes. It does nothing in a normal test run.
///
/// Cargo does not build examples for a single test target, so replicas run the test binary.
#[test]
fn replica() {
    if env::var_os(REPLICA_VARIABLE).is_some() {
        example::main().unwrap();
    }
}

/// A child process that is killed when dropped.
pub(super) struct Process(Child);

impl Process {
    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub(super) async fn assert_clean_exit(&mut self) {
        eventually_async("the process to exit", MINUTE, || self.0.try_wait().unwrap().is_some())
            .await;
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub(super) struct Deployment {
    client: Client,
    postgres: Postgres,
    redis_port: u16,
    lock_url: String,
}

impl Deployment {
    /// Starts only the database.
    pub(super) async fn new() -> Self {
        let postgres = Postgres::start();
        let redis_port = free_port();
        let lock_url = format!("redis://127.0.0.1:{redis_port}");
        Self { client: postgres.connect().await, postgres, redis_port, lock_url }
    }

    /// Makes later replicas keep their locks in the database instead of Redis.
    pub(super) fn lock_in_the_database(&mut self) {
        self.lock_url = self.postgres.url();
        start_fleet(&self.lock_url);
    }

    pub(super) fn start_redis(&self) -> Process {
        let mut command = mortal_command(server_binary());
        command
            .args(["--bind", "127.0.0.1", "--save", "", "--port", &self.redis_port.to_string()])
            .stdout(Stdio::null());
        let redis = Process(spawn(command));
        start_fleet(&self.lock_url);
        redis
    }

    /// Starts a replica whose PostgreSQL `application_name` is its port.
    pub(super) fn start_replica(&self, port: u16) -> Process {
        self.start_replica_with(port, &self.postgres.url())
    }

    /// Starts a replica that reaches the database through a proxy.
    pub(super) fn start_replica_behind_proxy(&self, port: u16) -> (Process, Proxy) {
        let proxy = Proxy::start(self.postgres.port());
        let url = format!("{}?sslmode=disable", url_of(proxy.port()));
        (self.start_replica_with(port, &url), proxy)
    }

    fn start_replica_with(&self, port: u16, database_url: &str) -> Process {
        let mut command = mortal_command(env::current_exe().unwrap());
        command
            .args(["--exact", "web_service::harness::replica", "--nocapture"])
            .env(REPLICA_VARIABLE, "1")
            .env("LOCK_URL", &self.lock_url)
            .env("DATABASE_URL", format!("{database_url}&application_name={port}"))
            .env("LISTEN", format!("127.0.0.1:{port}"))
            .stdout(Stdio::null());
        Process(spawn(command))
    }

    pub(super) async fn execute(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap();
    }

    /// Returns the first column of a query's result.
    pub(super) async fn column(&self, sql: &str) -> Vec<i64> {
        self.client.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    }

    /// Waits until a query returns a row, and returns its first value.
    pub(super) async fn wait_for(&self, sql: &str) -> i64 {
        let first = Cell::new(None);
        eventually_resolves(sql, MINUTE, async || {
            first.set(self.column(sql).await.first().copied());
            first.get().is_some()
        })
        .await;
        first.get().unwrap()
    }
}

pub(super) async fn until_ready(port: u16) {
    eventually_resolves("readiness", MINUTE, async || {
        status(port, "GET /ready", "").await == Some(200)
    })
    .await;
}

pub(super) async fn send(port: u16, route: &str, body: &str) -> io::Result<TcpStream> {
    let request = format!(
        "{route} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(request.as_bytes()).await?;
    Ok(stream)
}

/// Reads until the server closes or resets the connection.
pub(super) async fn receive(stream: &mut TcpStream) -> String {
    let mut response = String::new();
    let read = timeout(Duration::from_mins(1), stream.read_to_string(&mut response));
    read.await.expect("the server closes the connection").ok();
    response
}

/// Returns the status code of a request, or `None` if the connection fails.
pub(super) async fn status(port: u16, route: &str, body: &str) -> Option<u16> {
    receive(&mut send(port, route, body).await.ok()?).await.split(' ').nth(1)?.parse().ok()
}
