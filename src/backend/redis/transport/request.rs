//! Encodes operations as Redis commands.

use fred::{bytes::Bytes, types::Value};

use crate::{
    backend::redis::protocol::{Ballot, FleetKeys, Operation, script::Script},
    types::{owner_id::OwnerId, resource::Key},
};

/// The part of a channel name between the key prefix and the connection's suffix.
pub(super) const CHANNEL: &str = "to:";

/// The maximum batch size. A server executes such a batch in under a millisecond.
pub(super) const MAX_BATCH: usize = 64;
/// Smaller batches keep a single server busy while the client processes earlier replies.
pub(super) const MAX_SINGLE_NODE_BATCH: usize = 32;

/// Encodes the requests of one connection.
pub(super) struct Encoder<'a> {
    /// In the order of [`Script::WORK`].
    pub(super) digests: &'a [String],
    /// The suffix of the connection's channel, if it is subscribed.
    pub(super) channel: Option<&'a str>,
}

impl Encoder<'_> {
    /// Returns `None` for a script that is not in [`Script::WORK`].
    fn digest_of(&self, script: Script) -> Option<&str> {
        let index = Script::WORK.iter().position(|work| *work == script)?;
        self.digests.get(index).map(String::as_str)
    }

    /// Returns the command name and arguments for an operation.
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

    /// Appends the channel for hand-off notifications, or `-` if there is no subscription.
    fn put_channel(&self, fleet: &FleetKeys, args: &mut Arguments) {
        if let Some(channel) = self.channel {
            args.put_parts([fleet.prefix.as_str(), CHANNEL, channel]);
        } else {
            args.put("-");
        }
    }

    /// Returns the arguments of batch `number`, or `None` if the operations cannot be batched.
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

/// Encodes the arguments of `batch.lua`. Returns `None` if an operation is not a script, or there
/// are too many distinct kinds.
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
    for kind in ["fence:", fleet.queue_namespace()] {
        more().for_each(|run| run.put_related_key(kind, fleet, &mut args));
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

/// Encodes a kind's index as one character, starting at `0`.
fn character_of(kind: usize) -> Option<char> {
    let byte = u8::try_from(kind).ok()?.checked_add(b'0')?;
    byte.is_ascii_graphic().then_some(byte.into())
}

/// The arguments of one command. They share a buffer, because separate allocations would dominate
/// the cost of a request.
#[derive(Debug)]
struct Arguments {
    text: String,
    /// The end offset of each argument in `text`.
    ends: Vec<usize>,
}

impl Arguments {
    /// Preallocates for this many operations with keys of typical length.
    fn of(operations: usize) -> Self {
        let [text, ends] = [160, 4].map(|of_one: usize| of_one.saturating_mul(operations));
        Self {
            text: String::with_capacity(text.saturating_add(128)),
            ends: Vec::with_capacity(ends.saturating_add(16)),
        }
    }

    /// Terminates the current argument.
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

    /// Appends a number without using `Display`, which is several times slower.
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

/// A script invocation and its parameters.
struct Run<'a> {
    script: Script,
    /// The operation's name in a batch.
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

    /// Whether the script only accesses the lock key.
    fn is_for_one_key(&self) -> bool {
        self.script == Script::Extend
    }

    /// Appends the key count and keys of an unbatched operation.
    fn put_keys(&self, fleet: &FleetKeys, args: &mut Arguments) {
        args.put_count(if self.is_for_one_key() { 1 } else { 5 });
        args.put(self.key.as_str());
        if !self.is_for_one_key() {
            args.put(fleet.marker.as_str());
            self.put_related_key("fence:", fleet, args);
            args.put(fleet.max.as_str());
            self.put_related_key(fleet.queue_namespace(), fleet, args);
        }
    }

    /// Appends the key of the resource's fencing counter or wait queue.
    fn put_related_key(&self, kind: &str, fleet: &FleetKeys, args: &mut Arguments) {
        args.put_parts([fleet.prefix.as_str(), kind, fleet.name_of(self.key)]);
    }

    /// Whether the two invocations differ only in their keys and owner.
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
    fn batch_encodes_shared_parameters_once() {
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
    fn kind_encoding_covers_a_full_batch() {
        assert_eq!(character_of(MAX_BATCH - 1), Some('o'));
        assert_eq!(character_of(usize::MAX), None);
    }

    #[test]
    fn arguments_round_trip() {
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
