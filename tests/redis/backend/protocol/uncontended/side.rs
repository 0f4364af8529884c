//! A server that runs one variant of the lock script.

use std::cell::RefCell;

use super::steps::{Group, MARKER_ID, Operation};
use crate::support::{Conn, Reply, Server};

const TTL: &str = "100000";
const CLIENT_ACL: [&str; 8] = ["ACL", "SETUSER", "client", "on", "nopass", "+@all", "&*", "~*"];

pub(super) struct Side {
    _server: Server,
    admin: RefCell<Conn>,
    /// Runs the scripts, as a user whose permissions change.
    client: RefCell<Conn>,
    digest: String,
    is_mirrored: bool,
}

impl Side {
    pub(super) fn start(script: &str, is_mirrored: bool) -> Self {
        let server = Server::start();
        // Queue and mirror entries contain the time, so it must be the same on both sides.
        let script = script.replace("redis.pcall('TIME')", "{'1000', '0'}");
        let script = script.replace("redis.call('TIME')", "{'1000', '0'}");
        assert!(!script.contains("('TIME')"));
        let digest = server.command(&["SCRIPT", "LOAD", &script]).into_text().unwrap();

        server.ok(&CLIENT_ACL);
        let connect = |command: &[&str]| {
            let mut connection = server.send(command);
            connection.receive().unwrap();
            connection
        };
        Self {
            admin: connect(&["PING"]).into(),
            client: connect(&["AUTH", "client", "any"]).into(),
            digest,
            is_mirrored,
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

    pub(super) fn run(&self, group: &Group) -> Vec<String> {
        let size = group.locks.len();
        let (name, numbers, keys_per_lock) = match group.operation {
            Operation::Acquire { idle, sequence } => ("acquire", [TTL, idle, sequence], 3),
            Operation::Raise { .. } => ("raise", ["0", "300000", "0"], 2),
            Operation::Extend { ttl } => ("extend", [ttl, "0", "0"], 1),
            Operation::Release => ("release", ["0"; 3], 3),
        };

        let mut keys = vec!["marker".to_owned(), "max".to_owned()];
        for kind in &["lock", "fence", "wait"][..keys_per_lock] {
            keys.extend(group.locks.iter().map(|(name, _)| format!("{kind}:{name}")));
        }
        if self.is_mirrored {
            keys.push("mirror".to_owned());
        }

        let key_count = keys.len().to_string();
        let header = format!("{name} {} {} - 7", u8::from(self.is_mirrored), numbers.join(" "));
        let mut command = vec!["EVALSHA", &self.digest, &key_count];
        command.extend(keys.iter().map(String::as_str));
        command.extend([header.as_str(), MARKER_ID]);
        command.extend(group.locks.iter().map(|(_, owner)| *owner));
        if let Operation::Raise { tokens } = &group.operation {
            command.extend(&tokens[..size]);
        }

        match self.client.borrow_mut().command(&command).unwrap() {
            Reply::Text(text) => text.lines().skip(1).map(describe).collect(),
            Reply::Nil | Reply::Int(_) | Reply::Array(_) | Reply::Error(_) => {
                vec![describe("5"); size]
            }
        }
    }

    /// Reconciles the max with its copy in the mirror, by releasing a lock that does not exist.
    pub(super) fn reconcile_max(&self) {
        self.run(&Group { locks: vec![("unused", "nobody")], operation: Operation::Release });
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
