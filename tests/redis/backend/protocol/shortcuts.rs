//! Compares the scripts' shortcuts for uncontended locks with the general functions, on random states.

use std::{cell::RefCell, collections::BTreeSet};

use proptest::{
    prelude::*,
    sample::{select, subsequence},
    test_runner::TestRunner,
};
use quorumlock::node::script::Script;

use crate::support::{Conn, Reply, Server};

const SEQUENCES: u32 = 250;
const NAMES: [&str; 3] = ["a", "b", "c"];
const MARKER_ID: &str = "0123456789abcdef0123456789abcdef\nstate: admitted";
const NUMBERS: [&str; 11] = [
    "0",
    "63",
    "64.0",
    "700",
    "5000000000",
    "9007199254740990",
    "9007199254740991",
    "9007199254740992",
    "-1",
    "70.5",
    "x",
];
/// The first ID yields to protocol v1 waiters.
const OWNERS: [&str; 3] = [
    "11111111111111111111111111111110@me",
    "22222222222222222222222222222222@me",
    "33333333333333333333333333333333@me",
];

#[derive(Clone, Debug)]
enum Step {
    Run(Group),
    Command(Vec<String>),
}

/// One operation on different locks, each with its owner.
#[derive(Clone, Debug)]
struct Group {
    locks: Vec<(&'static str, &'static str)>,
    /// The TTL, the counter's TTL and the sequence number, or `None` for a release.
    acquire: Option<[&'static str; 3]>,
}

fn command(words: &[&str]) -> Step {
    Step::Command(words.iter().map(|word| (*word).to_owned()).collect())
}

fn set_marker(id: &str, floor: &str) -> Step {
    command(&["SET", "marker", &format!("{id}\nmax_ttl_ms: 60000\nfloor: {floor}\nlineage: 9")])
}

fn any_step() -> impl Strategy<Value = Step> {
    let key = |kinds: &'static [&'static str]| {
        (select(kinds), select(&NAMES[..])).prop_map(|(kind, name)| format!("{kind}:{name}"))
    };
    let number_key = || prop_oneof![key(&["fence"]), Just("max".to_owned())];
    let any_key = || prop_oneof![3 => key(&["lock", "wait"]), 2 => number_key()];
    let acquire = (select(&["0", "200000", "200000"][..]), select(&["0", "1", "1", "2"][..]));
    let acquire = prop::option::weighted(0.6, acquire);
    let group = (subsequence(&NAMES[..], 1..=3), [(); 3].map(|()| select(&OWNERS[..])), acquire);
    prop_oneof![
        40 => group.prop_map(|(names, owners, acquire)| Step::Run(Group {
            locks: names.into_iter().zip(owners).collect(),
            acquire: acquire.map(|(idle, sequence)| ["100000", idle, sequence]),
        })),
        6 => (number_key(), select(&NUMBERS[..])).prop_map(|(key, text)| command(&["SET", &key, text])),
        12 => any_key().prop_map(|key| command(&["DEL", &key])),
        1 => any_key().prop_map(|key| command(&["LPUSH", &key, "x"])),
        2 => (key(&["wait"]), select(&OWNERS[..])).prop_map(|(queue, owner)| {
            command(&["ZADD", &queue, "0", &format!("!{owner} 99999999999 0 100000 - 0 0")])
        }),
        3 => select(&["0", "64", "6000000000"][..]).prop_map(|floor| set_marker(MARKER_ID, floor)),
        1 => Just(set_marker(&MARKER_ID.replace('0', "1"), "0")),
        2 => select(&["0", "0", "1"][..]).prop_map(|limit| command(&["CONFIG", "SET", "maxmemory", limit])),
        2 => select(&["~*", "~*", "%R~max"][..]).prop_map(|max| {
            let others = ["resetkeys", "~marker", "~lock:*", "~fence:*", "~wait:*"];
            command(&[&["ACL", "SETUSER", "client"][..], &others, &[max]].concat())
        }),
    ]
}

struct Side {
    server: Server,
    /// The digests of the scripts for a batch, one acquisition and one release.
    digests: [String; 3],
    /// Receives the notification of a release that yields to protocol v1.
    _v1_waiter: Conn,
}

impl Side {
    fn start(batch: &str) -> Self {
        let server = Server::start();
        let load = |text: &str| {
            // The time orders one owner's queue entries, so it must be the same on both sides.
            let text = text.replace("redis.pcall('TIME')", "{'1000', '0'}");
            assert!(!text.contains("('TIME')"));
            server.command(&["SCRIPT", "LOAD", &text]).into_text().unwrap()
        };
        let digests = [batch, Script::Acquire.text(), Script::Release.text()].map(load);
        let mut waiter = server.send(&["SUBSCRIBE", "lock:a/---"]);
        waiter.receive().unwrap();
        Self { server, digests, _v1_waiter: waiter }
    }

    fn reset(&self) {
        self.server.ok(&["CONFIG", "SET", "maxmemory", "0"]);
        self.server.ok(&["ACL", "SETUSER", "client", "on", "nopass", "+@all", "&*", "~*"]);
        self.server.ok(&["FLUSHALL"]);
    }

    fn call(&self, digest: &str, keys: &[String], arguments: &[&str]) -> Reply {
        let mut connection = self.server.send(&["AUTH", "client", "any"]);
        connection.receive().unwrap();
        let count = keys.len().to_string();
        let keys = keys.iter().map(String::as_str).collect::<Vec<_>>();
        connection.command(&[&["EVALSHA", digest, &count][..], &keys, arguments].concat()).unwrap()
    }

    fn run_batch(&self, group: &Group, is_single_node: &str) -> Vec<String> {
        let mut keys = vec!["marker".to_owned(), "max".to_owned()];
        for kind in ["lock", "fence", "wait"] {
            keys.extend(group.locks.iter().map(|(name, _)| format!("{kind}:{name}")));
        }
        let values: String = group.locks.iter().map(|(_, owner)| *owner).collect();
        let (size, width) = (group.locks.len(), OWNERS[0].len().to_string());
        let operation = group.acquire.map_or(format!("release {size} 0 0 0"), |numbers| {
            format!("acquire {size} {}", numbers.join(" "))
        });
        let arguments = ["7", &values, &width, MARKER_ID, "-", is_single_node, &operation];
        match self.call(&self.digests[0], &keys, &arguments) {
            Reply::Text(text) => text.lines().skip(1).map(describe).collect(),
            Reply::Nil | Reply::Int(_) | Reply::Array(_) | Reply::Error(_) => {
                vec![describe("5"); size]
            }
        }
    }

    fn run_single(&self, group: &Group, is_single_node: &str) -> Vec<String> {
        let (name, owner) = group.locks[0];
        let key = |kind| format!("{kind}:{name}");
        let keys = [key("lock"), "marker".to_owned(), key("fence"), "max".to_owned(), key("wait")];
        let reply = match group.acquire {
            Some([ttl, idle, sequence]) => {
                let arguments = [owner, ttl, idle, sequence, "-", is_single_node, MARKER_ID];
                self.call(&self.digests[1], &keys, &arguments)
            }
            None => self.call(&self.digests[2], &keys, &[owner, MARKER_ID]),
        };
        let Reply::Text(text) = reply else { return vec![describe("5")] };
        vec![describe(text.strip_suffix(owner).expect("the echo"))]
    }

    /// Describes all keys without the times in queue entries, and with TTLs in units of 100 s.
    fn state(&self) -> Vec<String> {
        const DUMP: &str = "local lines = {}
            for _, key in ipairs(redis.call('KEYS', '*')) do
              local kind, ttl = redis.call('TYPE', key).ok, redis.call('PTTL', key)
              local value = kind == 'string' and redis.call('GET', key)
              if kind == 'zset' then
                local entries = table.concat(redis.call('ZRANGE', key, 0, -1), ',')
                value, ttl = string.gsub(entries, '@me %d+ %d+', '@me'), 0
              end
              table.insert(lines, key .. ' ' .. math.ceil(ttl / 1e5) .. ' ' .. (value or kind))
            end
            table.sort(lines)
            return lines";
        let lines = self.server.command(&["EVAL", DUMP, "0"]).into_array();
        lines.into_iter().filter_map(Reply::into_text).collect()
    }
}

/// Omits remaining TTLs, and the text of errors.
fn describe(reply: &str) -> String {
    if reply.starts_with('1') { reply.to_owned() } else { reply[..1].to_owned() }
}

/// Runs each operation through `run` on one server, and through the general functions on another.
fn assert_equivalent(max_size: usize, run: fn(&Side, &Group, &str) -> Vec<String>) {
    let batch = Script::Together.text();
    let general = batch.replace("run_batch(execute, run_uncontended)", "run_batch(execute)");
    assert_ne!(general, batch);
    let [tested, general] = [batch, &general].map(Side::start);
    let kinds = RefCell::new(BTreeSet::new());
    let config =
        ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(SEQUENCES) };
    let sequences = (select(&["0", "1"][..]), prop::collection::vec(any_step(), 1..24));
    let result = TestRunner::new(config).run(&sequences, |(is_single_node, steps)| {
        tested.reset();
        general.reset();
        let start = [set_marker(MARKER_ID, "0"), command(&["SET", "max", "64"])];
        for step in start.into_iter().chain(steps) {
            let mut group = match step {
                Step::Run(group) => group,
                Step::Command(words) => {
                    let words: Vec<_> = words.iter().map(String::as_str).collect();
                    prop_assert_eq!(tested.server.command(&words), general.server.command(&words));
                    continue;
                }
            };
            group.locks.truncate(max_size);
            let before = general.state();
            let replies = general.run_batch(&group, is_single_node);
            prop_assert_eq!(&run(&tested, &group, is_single_node), &replies);
            // On one node, a shortcut acts as if the new counter had expired at once.
            for counter in NAMES.map(|name| format!("fence:{name}")) {
                let is_new = !before.iter().any(|line| line.starts_with(&counter));
                if is_single_node == "1" && is_new && !tested.server.exists(&counter) {
                    general.server.del(&counter);
                }
            }
            prop_assert_eq!(tested.state(), general.state());
            kinds.borrow_mut().extend(replies);
        }
        Ok(())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
    let kinds = kinds.into_inner();
    let expected = ["0", "1 0 ", "1 1 ", "1 65 ", "1 6000000001 ", "2", "3", "5"];
    assert!(expected.iter().all(|kind| kinds.contains(*kind)), "one-sided: {kinds:?}");
}

#[test]
fn shortcuts_of_single_operations_match_the_general_functions() {
    assert_equivalent(1, Side::run_single);
}

#[test]
fn shortcuts_of_batches_match_the_general_functions() {
    assert_equivalent(NAMES.len(), Side::run_batch);
}
