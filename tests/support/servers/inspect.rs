//! Inspects a server independently of the code under test.
//!
//! Each query uses a temporary connection, which [`Server::clients`] and
//! [`Server::total_connections`] exclude. Queries panic if the server does not reply.

use std::{collections::BTreeMap, io, sync::atomic::Ordering, time::Duration};

use super::{
    resp::{Conn, Reply},
    server::Server,
};

/// The query timeout: ample for a healthy server, but a frozen one does not hang the test.
const READ_LIMIT: Duration = Duration::from_secs(5);

impl Server {
    /// Runs one command; an error reply is returned like any other.
    #[track_caller]
    pub fn command(&self, args: &[&str]) -> Reply {
        self.try_command(args)
            .unwrap_or_else(|error| panic!("{args:?} on {}: {error}", self.addr()))
    }

    /// Like `command`, but returns the error of a failed connection.
    pub fn try_command(&self, args: &[&str]) -> io::Result<Reply> {
        let mut conn = self.open(READ_LIMIT)?;
        let reply = conn.command(args)?;
        conn.close();
        Ok(reply)
    }

    /// Sends a command and returns its connection without waiting for the reply.
    pub fn send(&self, args: &[&str]) -> Conn {
        let sent = self.open(READ_LIMIT).and_then(|mut conn| conn.send(args).map(|()| conn));
        sent.unwrap_or_else(|error| panic!("{args:?} on {}: {error}", self.addr()))
    }

    /// Connects, and authenticates if the server's arguments require it.
    pub(super) fn open(&self, timeout: Duration) -> io::Result<Conn> {
        let mut conn = Conn::open(&self.addr(), timeout)?;
        self.own_connections.fetch_add(1, Ordering::Relaxed);
        if let Some(password) = self.password() {
            conn.command(&["AUTH", password])?;
        }
        Ok(conn)
    }

    /// The string at `key`, if there is one.
    #[track_caller]
    pub fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key]).into_text()
    }

    /// Overwrites `key`, with an optional TTL.
    #[track_caller]
    pub fn set_raw(&self, key: &str, value: &str, ttl: Option<Duration>) {
        let reply = match ttl {
            None => self.command(&["SET", key, value]),
            Some(ttl) => self.command(&["SET", key, value, "PX", &ttl.as_millis().to_string()]),
        };
        assert_eq!(reply, Reply::Text("OK".to_owned()), "SET {key} on {}", self.addr());
    }

    /// Returns all keys except fleet metadata, sorted.
    #[track_caller]
    pub fn keys(&self) -> Vec<String> {
        let keys = self.command(&["KEYS", "*"]).into_array();
        let mut keys: Vec<_> = keys.into_iter().filter_map(Reply::into_text).collect();
        let of_fleet = [":marker", ":max", ":waited", ":copied"];
        keys.retain(|key| !of_fleet.iter().any(|name| key.ends_with(name)));
        keys.sort();
        keys
    }

    /// Returns the remaining TTL in milliseconds, -1 without expiry, or -2 for a missing key.
    #[track_caller]
    pub fn pttl(&self, key: &str) -> i64 {
        self.command(&["PTTL", key]).into_int()
    }

    /// Whether there is such a key.
    #[track_caller]
    pub fn exists(&self, key: &str) -> bool {
        self.command(&["EXISTS", key]).into_int() == 1
    }

    /// Deletes the key, if there is one.
    #[track_caller]
    pub fn del(&self, key: &str) {
        self.command(&["DEL", key]).into_int();
    }

    /// One section of INFO, field by field.
    #[track_caller]
    pub fn info(&self, section: &str) -> BTreeMap<String, String> {
        let info = ["INFO", section];
        // Retry once: sentinels disconnect all clients of a server that they reconfigure.
        let info = self.try_command(&info).unwrap_or_else(|_| self.command(&info));
        let info = info.into_text().expect("INFO is never nil");
        let fields = info.lines().filter_map(|line| line.split_once(':'));
        fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns the run ID, which changes on restart.
    #[track_caller]
    pub fn run_id(&self) -> String {
        self.info("server").remove("run_id").expect("INFO names the run")
    }

    /// Whether the server has the features of this major version of Redis. Valkey reports 7.
    /// If it does not, the test is listed as incomplete.
    pub fn is_at_least(&self, major: u32) -> bool {
        let version = &self.info("server")["redis_version"];
        let own = version.split('.').next().and_then(|own| own.parse().ok());
        crate::summary::is_available(&format!("Redis {major}"), own >= Some(major))
    }

    /// Counts unfenced grants from command statistics. Every vote calls `SET`, and only a refusal
    /// then reads the TTL. Marker writes are distinguishable because they use `EVAL`.
    #[track_caller]
    pub fn grants(&self) -> u64 {
        self.votes().saturating_sub(self.calls("pttl"))
    }

    /// Counts unfenced acquire requests. A fleet's first admission also calls `SET` for the
    /// high-water mark.
    fn votes(&self) -> u64 {
        let keys = self.command(&["KEYS", "*:max"]).into_array();
        let admissions = u64::try_from(keys.len()).expect("a few");
        self.calls("set").saturating_sub(self.calls("eval").saturating_add(admissions))
    }

    /// Counts unfenced acquires, extensions and successful releases, but not inspections.
    #[track_caller]
    pub fn operations(&self) -> u64 {
        [self.votes(), self.calls("pexpire"), self.calls("del")].iter().sum()
    }

    /// How often a command was called since the server started, its subcommands included and also
    /// when a script called it.
    ///
    /// This module's own queries count too, including `PING` and `INFO` at startup. For those
    /// commands, compare two readings.
    #[track_caller]
    pub fn calls(&self, command: &str) -> u64 {
        let name = format!("cmdstat_{}", command.to_lowercase());
        let is_of_command = |field: &str| {
            field.strip_prefix(&name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        let stats = self.info("commandstats");
        let stats = stats.iter().filter(|(field, _)| is_of_command(field));
        stats.filter_map(|(_, stat)| calls_in(stat)).sum()
    }

    /// Counts connected clients, excluding this query.
    #[track_caller]
    pub fn clients(&self) -> usize {
        let list = self.command(&["CLIENT", "LIST"]).into_text().expect("the list is never nil");
        list.lines().count().saturating_sub(1)
    }

    /// Counts connections accepted since startup, excluding this module's queries.
    #[track_caller]
    pub fn total_connections(&self) -> u64 {
        let stats = self.info("stats");
        let total = stats.get("total_connections_received").expect("INFO counts connections");
        let total: u64 = total.parse().expect("a count is a number");
        total.saturating_sub(self.own_connections.load(Ordering::Relaxed))
    }
}

/// The count in "calls=2,usec=35,...".
fn calls_in(stat: &str) -> Option<u64> {
    stat.split(',').find_map(|field| field.strip_prefix("calls="))?.parse().ok()
}
