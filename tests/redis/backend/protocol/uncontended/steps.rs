//! Random operations, and the commands that disturb a server between them.

use proptest::{
    prelude::*,
    sample::{select, subsequence},
};

const NAMES: [&str; 3] = ["a", "b", "c"];
pub(super) const MARKER_ID: &str = "0123456789abcdef0123456789abcdef\nstate: admitted";
const NUMBERS: [&str; 11] = [
    "0",
    "63",
    "64.0",
    "700",
    "5000000000",
    "9007199254740990",
    "9007199254740991",
    // An INCR can only be undone exactly for some numbers beyond 2^53 - 1. The others have their own test.
    "18014398509481984",
    "-1",
    "70.5",
    "x",
];
/// The last ID sweeps the mirror.
pub(super) const OWNERS: [&str; 3] = [
    "11111111111111111111111111111110@me",
    "22222222222222222222222222222222@me",
    "3333333333333333333333333333333f@me",
];

#[derive(Clone, Debug)]
pub(super) enum Step {
    Run(Group),
    Command(Vec<String>),
}

/// One operation on different locks, each with its owner.
#[derive(Clone, Debug)]
pub(super) struct Group {
    pub(super) locks: Vec<(&'static str, &'static str)>,
    pub(super) operation: Operation,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Acquire { idle: &'static str, sequence: &'static str },
    Raise { tokens: [&'static str; 3] },
    Extend { ttl: &'static str },
    Release,
}

/// Returns the steps that admit a server.
pub(super) fn admission() -> [Step; 3] {
    [
        set_marker(MARKER_ID, "0"),
        command(&["SET", "max", "64"]),
        command(&["HSET", "mirror", "id", "abc"]),
    ]
}

fn command(words: &[&str]) -> Step {
    Step::Command(words.iter().map(|word| (*word).to_owned()).collect())
}

fn set_marker(id: &str, floor: &str) -> Step {
    command(&[
        "SET",
        "marker",
        &format!("{id}\nmax_ttl_ms: 60000\nfloor: {floor}\nmirror: abc\nlineage: 9"),
    ])
}

pub(super) fn any_step(is_evicting: bool) -> BoxedStrategy<Step> {
    let plain = prop_oneof![5 => any_group().prop_map(Step::Run), 2 => any_disturbance()];
    if is_evicting { prop_oneof![5 => plain, 1 => any_eviction()].boxed() } else { plain.boxed() }
}

fn any_group() -> impl Strategy<Value = Group> {
    let idle = select(&["0", "1", "200000"][..]);
    let sequence = select(&["0", "1", "1", "2"][..]);
    let tokens = [(); 3].map(|()| select(&["60", "66", "80", "900"][..]));
    let operation = prop_oneof![
        5 => (idle, sequence).prop_map(|(idle, sequence)| Operation::Acquire { idle, sequence }),
        2 => tokens.prop_map(|tokens| Operation::Raise { tokens }),
        2 => select(&["200000", "400000"][..]).prop_map(|ttl| Operation::Extend { ttl }),
        3 => Just(Operation::Release),
    ];

    // Most operations need the lock's owner, so one owner is more likely than the others.
    let owners = [(); 3].map(|()| prop_oneof![Just(OWNERS[1]), select(&OWNERS[..])]);
    (subsequence(&NAMES[..], 1..=3), owners, operation).prop_map(|(names, owners, operation)| {
        Group { locks: names.into_iter().zip(owners).collect(), operation }
    })
}

/// Evicts a key, or puts the mirror out of step with the keys.
fn any_eviction() -> impl Strategy<Value = Step> {
    let field = || select(&NAMES[..]).prop_map(|name| format!("=lock:{name}"));
    prop_oneof![
        6 => select(&NAMES[..]).prop_map(|name| command(&["DEL", &format!("lock:{name}")])),
        2 => Just(command(&["SET", "max", "1"])),
        1 => Just(command(&["DEL", "mirror"])),
        1 => select(&["abc", "ab"][..]).prop_map(|id| command(&["HSET", "mirror", "id", id])),
        1 => field().prop_map(|field| command(&["HDEL", "mirror", &field])),
        3 => (field(), select(&["5", "1900000"][..]), select(&OWNERS[..])).prop_map(|(field, deadline, owner)| {
            command(&["HSET", "mirror", &field, &format!("{deadline} 3 {owner}")])
        }),
    ]
}

fn any_disturbance() -> impl Strategy<Value = Step> {
    let key = |kinds: &'static [&'static str]| {
        (select(kinds), select(&NAMES[..])).prop_map(|(kind, name)| format!("{kind}:{name}"))
    };
    let number_key = || prop_oneof![key(&["fence"]), Just("max".to_owned())];
    let any_key = || prop_oneof![3 => key(&["lock", "wait"]), 2 => number_key()];
    prop_oneof![
        1 => key(&["lock"]).prop_map(|key| command(&["PERSIST", &key])),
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
