//! A server that runs one variant of the scripts.

use std::cell::RefCell;

use quorumlock::internal::script::Script;

use super::steps::{Group, MARKER_ID, OWNERS, Operation};
use crate::support::{Conn, Reply, Server};

const TTL: &str = "100000";
const CLIENT_ACL: [&str; 8] = ["ACL", "SETUSER", "client", "on", "nopass", "+@all", "&*", "~*"];

pub(super) struct Side {
    _server: Server,
    admin: RefCell<Conn>,
    /// Runs the scripts, as a user whose permissions change.
    client: RefCell<Conn>,
    /// The digests of the scripts for a batch, one acquisition and one release.
    digests: [String; 3],
}

impl Side {
    pub(super) fn start(batch: &str) -> Self {
        let server = Server::start();
        let load = |text: &str| {
            // Queue and mirror entries contain the time, so it must be the same on both sides.
            let text = text.replace("redis.pcall('TIME')", "{'1000', '0'}");
            let text = text.replace("redis.call('TIME')", "{'1000', '0'}");
            assert!(!text.contains("('TIME')"));
            server.command(&["SCRIPT", "LOAD", &text]).into_text().unwrap()
        };
        let digests = [batch, Script::Acquire.text(), Script::Release.text()].map(load);

        server.ok(&CLIENT_ACL);
        let connect = |command: &[&str]| {
            let mut connection = server.send(command);
            connection.receive().unwrap();
            connection
        };
        Self {
            admin: connect(&["PING"]).into(),
            client: connect(&["AUTH", "client", "any"]).into(),
            digests,
            _server: server,
        }
    }

    pub(super) fn command(&self, words: &[&str]) -> Reply {
        self.admin.borrow_mut().command(words).unwrap()
    }

    pub(super) fn reset(&self) {
        for words in [&["CONFIG", "SET", "maxmemory", "0"][..], &CLIENT_ACL, &["FLUSHALL"]] {
            assert_eq!(self.command(words).into_text().as_deref(), Some("OK"));
        }
    }

    pub(super) fn is_full(&self) -> bool {
        let limit = self.command(&["CONFIG", "GET", "maxmemory"]).into_array().pop();
        limit.and_then(Reply::into_text).unwrap() != "0"
    }

    fn call(&self, digest: &str, keys: &[String], arguments: &[&str]) -> Reply {
        let mut connection = self.client.borrow_mut();
        let count = keys.len().to_string();
        let keys = keys.iter().map(String::as_str).collect::<Vec<_>>();
        connection.command(&[&["EVALSHA", digest, &count][..], &keys, arguments].concat()).unwrap()
    }

    pub(super) fn run_batch(&self, group: &Group, is_single_node: &str) -> Vec<String> {
        let size = group.locks.len();
        let (operation, keys_per_lock) = match group.operation {
            Operation::Acquire { idle, sequence } => {
                (format!("acquire {size} {TTL} {idle} {sequence}"), 3)
            }
            Operation::Raise { tokens } => {
                (format!("raise {size} {} 300000 0", tokens[..size].join(",")), 2)
            }
            Operation::Extend { ttl } => (format!("extend {size} {ttl} 0 0"), 1),
            Operation::Release => (format!("release {size} 0 0 0"), 3),
        };

        let mut keys = vec!["marker".to_owned(), "max".to_owned()];
        for kind in &["lock", "fence", "wait"][..keys_per_lock] {
            keys.extend(group.locks.iter().map(|(name, _)| format!("{kind}:{name}")));
        }
        // The plain script ignores this key.
        keys.push("mirror".to_owned());

        let values: String = group.locks.iter().map(|(_, owner)| *owner).collect();
        let width = OWNERS[0].len().to_string();
        let arguments = ["7", &values, &width, MARKER_ID, "-", is_single_node, &operation];
        match self.call(&self.digests[0], &keys, &arguments) {
            Reply::Text(text) => text.lines().skip(1).map(describe).collect(),
            Reply::Nil | Reply::Int(_) | Reply::Array(_) | Reply::Error(_) => {
                vec![describe("5"); size]
            }
        }
    }

    pub(super) fn run_single(&self, group: &Group, is_single_node: &str) -> Vec<String> {
        let (name, owner) = group.locks[0];
        let key = |kind| format!("{kind}:{name}");
        let keys = [key("lock"), "marker".to_owned(), key("fence"), "max".to_owned(), key("wait")];
        let reply = match group.operation {
            Operation::Acquire { idle, sequence } => {
                let arguments = [owner, TTL, idle, sequence, "-", is_single_node, MARKER_ID];
                self.call(&self.digests[1], &keys, &arguments)
            }
            // Their own scripts have no shortcut.
            Operation::Raise { .. } | Operation::Extend { .. } => {
                return self.run_batch(group, is_single_node);
            }
            Operation::Release => self.call(&self.digests[2], &keys, &[owner, MARKER_ID]),
        };
        let Reply::Text(text) = reply else { return vec![describe("5")] };
        vec![describe(text.strip_suffix(owner).expect("the echo"))]
    }

    /// Reconciles the max with its copy in the mirror, by running an empty batch.
    pub(super) fn reconcile_max(&self) {
        let keys = ["marker", "max", "mirror"].map(str::to_owned);
        self.call(&self.digests[0], &keys, &["7", "", "0", MARKER_ID, "-", "0"]);
    }

    /// Deletes a lock's entry if the key exists with another value.
    pub(super) fn drop_stale_entry(&self, name: &str) {
        let field = format!("=lock:{name}");
        let Reply::Text(value) = self.command(&["GET", &field[1..]]) else { return };
        let Reply::Text(entry) = self.command(&["HGET", "mirror", &field]) else { return };
        if !entry.ends_with(&format!(" {value}")) {
            self.command(&["HDEL", "mirror", &field]);
        }
    }

    /// Describes all keys without the times in queue entries, and with TTLs in units of 100 s.
    pub(super) fn state(&self) -> Vec<String> {
        const DUMP: &str = "local lines = {}
            for _, key in ipairs(redis.call('KEYS', '*')) do
              local kind, ttl = redis.call('TYPE', key).ok, redis.call('PTTL', key)
              local value = kind == 'string' and redis.call('GET', key)
              if kind == 'zset' then
                local entries = table.concat(redis.call('ZRANGE', key, 0, -1), ',')
                value, ttl = string.gsub(entries, '@me %d+ %d+', '@me'), 0
              elseif kind == 'hash' then
                for _, field in ipairs(redis.call('HKEYS', key)) do
                  table.insert(lines, field .. ' ' .. redis.call('HGET', key, field))
                end
              end
              table.insert(lines, key .. ' ' .. math.floor(ttl / 1e5 + 0.5) .. ' ' .. (value or kind))
            end
            table.sort(lines)
            return lines";
        let lines = self.command(&["EVAL", DUMP, "0"]).into_array();
        lines.into_iter().filter_map(Reply::into_text).collect()
    }
}

/// Omits remaining TTLs, and the text of errors.
fn describe(reply: &str) -> String {
    if reply.starts_with('1') { reply.to_owned() } else { reply[..1].to_owned() }
}
