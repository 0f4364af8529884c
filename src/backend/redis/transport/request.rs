//! Operations as the commands that they are.

use fred::{bytes::Bytes, types::Value};

use crate::{
    backend::redis::protocol::{Ballot, FleetKeys, Operation, script::Script},
    types::{owner_id::OwnerId, resource::Key},
};

/// What stands between the prefix of all keys and the number of a connection, in the name of its channel.
pub(super) const CHANNEL: &str = "to:";

/// A server needs less than a millisecond for them.
pub(super) const MAX_BATCH: usize = 64;
/// The same where there is one server: it works on some while the client reads the answers to the others.
pub(super) const MAX_SINGLE_NODE_BATCH: usize = 32;

/// Encodes the requests of one connection.
pub(super) struct Encoder<'a> {
    /// In the order of [`Script::WORK`].
    pub(super) digests: &'a [String],
    /// The suffix of the connection's channel, if it is subscribed.
    pub(super) channel: Option<&'a str>,
}

impl Encoder<'_> {
    /// `None` for a script that is not part of a node's work.
    fn digest_of(&self, script: Script) -> Option<&str> {
        let index = Script::WORK.iter().position(|work| *work == script)?;
        self.digests.get(index).map(String::as_str)
    }

    /// The command for an operation.
    pub(super) fn request(
        &self,
        operation: &Operation,
        epoch: &Ballot,
    ) -> Option<(&'static str, Vec<Value>)> {
        let mut args = Arguments::of(1);
        if let Operation::Ping { nonce } = operation {
            args.put_number(*nonce);
            return Some(("PING", args.into_values()));
        }
        if let Operation::Remember { key, text, ttl_ms } = operation {
            for arg in [key.as_str(), text, "PX"] {
                args.put(arg);
            }
            args.put_number(*ttl_ms);
            return Some(("SET", args.into_values()));
        }
        let run = Run::of(operation)?;
        args.put(self.digest_of(run.script)?);
        run.put_keys(&epoch.keys, &mut args);
        args.put_parts([run.owner.text().as_str(), epoch.keys.called.as_str()]);
        for number in run.numbers.into_iter().flatten() {
            args.put_number(number);
        }
        if run.script == Script::Acquire {
            self.put_channel(&epoch.keys, &mut args);
        }
        args.put(&epoch.mark);
        Some(("EVALSHA", args.into_values()))
    }

    /// Where it hears of what is handed over.
    fn put_channel(&self, fleet: &FleetKeys, args: &mut Arguments) {
        if let Some(channel) = self.channel {
            args.put_parts([fleet.prefix.as_str(), CHANNEL, channel]);
        } else {
            args.put("-");
        }
    }

    /// The arguments of the command of that number for several operations; `None` if they cannot go together.
    pub(super) fn batched(
        &self,
        number: u64,
        operations: &[Operation],
        epoch: &Ballot,
    ) -> Option<Vec<Value>> {
        let mut channel = Arguments::of(1);
        self.put_channel(&epoch.keys, &mut channel);
        batched(self.digest_of(Script::Together)?, number, operations, epoch, &channel.text)
    }
}

/// The arguments as `batch.lua` has them; `None` if there is one among the operations that is no script, or if they
/// are of too many kinds.
fn batched(
    digest: &str,
    number: u64,
    operations: &[Operation],
    epoch: &Ballot,
    channel: &str,
) -> Option<Vec<Value>> {
    let runs: Vec<Run<'_>> = operations.iter().map(Run::of).collect::<Option<_>>()?;
    let mut kinds: Vec<&Run<'_>> = Vec::new();
    let mut kind_of_each = String::with_capacity(runs.len());
    for run in &runs {
        let known = kinds.iter().position(|kind| kind.is_like(run));
        kind_of_each.push(character_of(known.unwrap_or(kinds.len()))?);
        if known.is_none() {
            kinds.push(run);
        }
    }
    let mut args = Arguments::of(runs.len());
    args.put(digest);
    let fleet = &epoch.keys;
    let more = || runs.iter().filter(|run| !run.is_for_one_key());
    let beside = more().count().saturating_mul(2).saturating_add(2);
    args.put_count(runs.len().saturating_add(beside));
    args.put(fleet.marker.as_str());
    args.put(fleet.max.as_str());
    for run in &runs {
        args.put(run.key.as_str());
    }
    for kind in ["fence:", "wait:"] {
        more().for_each(|run| run.put_beside(kind, fleet, &mut args));
    }
    args.put_number(number);
    let owners = runs.iter().map(|run| run.owner.text());
    owners.for_each(|owner| args.text.push_str(owner.as_str()));
    args.end();
    args.put(&kind_of_each);
    args.put(&epoch.mark);
    args.put(fleet.called.as_str());
    args.put(channel);
    for kind in kinds {
        args.put(kind.name);
        for number in kind.numbers {
            args.put_number(number.unwrap_or(0));
        }
    }
    Some(args.into_values())
}

/// A kind's character, from '0' on.
fn character_of(kind: usize) -> Option<char> {
    let byte = u8::try_from(kind).ok()?.checked_add(b'0')?;
    byte.is_ascii_graphic().then_some(byte.into())
}

/// The arguments of one command. They share their memory: one at a time they would cost more than all else.
#[derive(Debug)]
struct Arguments {
    text: String,
    /// Where each ends.
    ends: Vec<usize>,
}

impl Arguments {
    /// With room for those of so many operations, unless their keys are long.
    fn of(operations: usize) -> Self {
        let [text, ends] = [160, 4].map(|of_one: usize| of_one.saturating_mul(operations));
        Self {
            text: String::with_capacity(text.saturating_add(128)),
            ends: Vec::with_capacity(ends.saturating_add(16)),
        }
    }

    /// What was written last is a whole argument.
    fn end(&mut self) {
        self.ends.push(self.text.len());
    }

    fn put(&mut self, argument: &str) {
        self.put_parts([argument]);
    }

    fn put_parts<const N: usize>(&mut self, parts: [&str; N]) {
        for part in parts {
            self.text.push_str(part);
        }
        self.end();
    }

    /// Not by `Display`, which takes several times as long.
    fn put_number(&mut self, number: u64) {
        push_digits(&mut self.text, number);
        self.end();
    }

    fn put_count(&mut self, count: usize) {
        self.put_number(u64::try_from(count).unwrap_or(u64::MAX));
    }

    fn into_values(self) -> Vec<Value> {
        let text = Bytes::from(self.text);
        let begins = std::iter::once(0).chain(self.ends.iter().copied());
        let indices = begins.zip(&self.ends);
        indices.map(|(begin, end)| Value::Bytes(text.slice(begin..*end))).collect()
    }
}

fn push_digits(text: &mut String, number: u64) {
    if number >= 10 {
        push_digits(text, number / 10);
    }
    let digit = u8::try_from(number % 10).unwrap_or(0);
    text.push(char::from(b'0'.wrapping_add(digit)));
}

/// An operation that is a script, with what that takes.
struct Run<'a> {
    script: Script,
    /// What it is called among others.
    name: &'static str,
    key: &'a Key,
    owner: OwnerId,
    numbers: [Option<u64>; 3],
}

impl<'a> Run<'a> {
    fn of(operation: &'a Operation) -> Option<Self> {
        let (script, name, key, owner, numbers) = match operation {
            Operation::Acquire { key, owner, ttl_ms, idle_ms, number } => {
                let numbers = [Some(*ttl_ms), Some(*idle_ms), Some(u64::from(*number))];
                (Script::Acquire, "acquire", key, owner, numbers)
            }
            Operation::Raise { key, owner, idle_ms, token } => {
                let numbers = [Some(token.get()), Some(*idle_ms), None];
                (Script::Raise, "raise", key, owner, numbers)
            }
            Operation::Refill { key, owner, ttl_ms, idle_ms, token } => {
                let numbers = [Some(*ttl_ms), Some(*idle_ms), Some(token.get())];
                (Script::Refill, "refill", key, owner, numbers)
            }
            Operation::Extend { key, owner, ttl_ms } => {
                (Script::Extend, "extend", key, owner, [Some(*ttl_ms), None, None])
            }
            Operation::Release { key, owner } => {
                (Script::Release, "release", key, owner, [None; 3])
            }
            Operation::Remember { .. } | Operation::Ping { .. } => return None,
        };
        Some(Self { script, name, key, owner: *owner, numbers })
    }

    /// Whether it takes the lock's key alone.
    fn is_for_one_key(&self) -> bool {
        self.script == Script::Extend
    }

    /// The keys of one that goes alone.
    fn put_keys(&self, fleet: &FleetKeys, args: &mut Arguments) {
        args.put_count(if self.is_for_one_key() { 1 } else { 5 });
        args.put(self.key.as_str());
        if !self.is_for_one_key() {
            args.put(fleet.marker.as_str());
            self.put_beside("fence:", fleet, args);
            args.put(fleet.max.as_str());
            self.put_beside("wait:", fleet, args);
        }
    }

    /// The resource's counter, or the queue of its lock.
    fn put_beside(&self, kind: &str, fleet: &FleetKeys, args: &mut Arguments) {
        args.put_parts([fleet.prefix.as_str(), kind, fleet.name_of(self.key)]);
    }

    /// Whether it differs from the other in its keys and its owner only.
    fn is_like(&self, other: &Self) -> bool {
        self.script == other.script && self.numbers == other.numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(values: Vec<Value>) -> Vec<String> {
        values.into_iter().filter_map(Value::into_string).collect()
    }

    #[test]
    fn what_goes_together_says_once_what_it_has_in_common() {
        let keys = FleetKeys::with_prefix("q:").called("pod-7");
        let epoch = Ballot { keys, mark: "m".to_owned() };
        let owners = [1, 2, 3, 4].map(|id| OwnerId::parse(&format!("{id:032x}")).unwrap());
        let acquire = |name, owner: usize, idle_ms| {
            let (key, owner) = (Key::new(name), owners[owner]);
            Operation::Acquire { key, owner, ttl_ms: 5, idle_ms, number: 0 }
        };
        let operations = [
            acquire("a", 0, 0),
            acquire("q:lock:b", 1, 9),
            acquire("c", 2, 0),
            Operation::Extend { key: Key::new("q:lock:d"), owner: owners[3], ttl_ms: 6 },
            Operation::Release { key: Key::new("q:lock:d"), owner: owners[3] },
        ];
        let response = texts(batched("digest", 8, &operations, &epoch, "c").unwrap());
        let keys = ["15", "q:marker", "q:max", "a", "q:lock:b", "c", "q:lock:d", "q:lock:d"];
        assert_eq!(response[1..9], keys);
        let beside = ["a", "b", "c", "d"];
        assert_eq!(response[9..13], beside.map(|name| format!("q:fence:{name}")));
        assert_eq!(response[13..17], beside.map(|name| format!("q:wait:{name}")));
        let ids: String = [1, 2, 3, 4, 4].map(|id| format!("{id:032x}")).concat();
        assert_eq!(response[17..23], ["8", &ids, "01023", "m", "@pod-7", "c"]);
        let kinds = ["acquire 5 0 0", "acquire 5 9 0", "extend 6 0 0", "release 0 0 0"];
        assert_eq!(response[23..].join(" "), kinds.join(" "));
        assert_eq!(batched("digest", 8, &[Operation::Ping { nonce: 1 }], &epoch, "-"), None);
    }

    #[test]
    fn there_are_characters_for_as_many_kinds_as_may_go_together() {
        assert_eq!(character_of(MAX_BATCH - 1), Some('o'));
        assert_eq!(character_of(usize::MAX), None);
    }

    #[test]
    fn each_argument_is_what_was_put_there() {
        let mut args = Arguments::of(1);
        args.put("digest");
        args.put_count(2);
        args.put("");
        args.put_parts(["a", "", "b"]);
        for number in [0, 7, 10, 1_907, u64::MAX] {
            args.put_number(number);
        }
        let texts = texts(args.into_values());
        assert_eq!(texts[..4], ["digest", "2", "", "ab"]);
        assert_eq!(texts[4..], ["0", "7", "10", "1907", "18446744073709551615"]);
    }
}
