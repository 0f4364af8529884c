//! The Redis commands that the client and its scripts send, on the keys of one simulated server.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::master::{Data, Master};
use crate::backend::redis::{protocol::script::digest, wire};

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// The writes that a full server refuses, unless their script has already written.
const GROWING_WRITES: [&str; 4] = ["SET", "INCR", "ZADD", "HSET"];
const OTHER_WRITES: [&str; 5] = ["DEL", "PEXPIRE", "ZPOPMIN", "ZREMRANGEBYLEX", "HDEL"];
/// The number of keys that one page of a scan examines.
const PAGE_SIZE: usize = 1_000;

/// A successful reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Value {
    Nil,
    Ok,
    Integer(i64),
    Text(String),
    List(Vec<Self>),
}

impl From<Value> for wire::Value {
    fn from(value: Value) -> Self {
        match value {
            Value::Nil => Self::Nil,
            Value::Ok => "OK".to_owned().into(),
            Value::Integer(number) => Self::Integer(number),
            Value::Text(text) => text.into(),
            Value::List(values) => Self::List(values.into_iter().map(Self::from).collect()),
        }
    }
}

/// A reply, or the message of an error reply.
pub(super) type CommandResult = Result<Value, String>;

/// A server during one command or script, for which time stands still.
pub(super) struct Context<'a> {
    pub(super) master: &'a mut Master,
    pub(super) now: Duration,
    /// Publishes a message on a channel, and returns whether the channel has a subscriber.
    pub(super) publish: &'a mut dyn FnMut(&str, &str) -> bool,
    pub(super) has_written: bool,
}

impl Context<'_> {
    /// Executes a command, given as its name and arguments. Only the forms that the client and its
    /// scripts use are modelled. For example, all scores in a sorted set are 0.
    pub(super) fn execute(&mut self, command: &[&str]) -> CommandResult {
        self.check_allowed(command)?;

        let now = self.now;
        Ok(match *command {
            // These two stand in for functions of the Lua API.
            ["ACL", "DRYRUN", name] => {
                count((!self.master.denied.contains(&name.to_uppercase())).into())
            }
            ["DEBUG", "SHA1", text] => Value::Text(digest(text)),
            ["PING", text] => Value::Text(text.to_owned()),
            ["TIME"] => {
                let ms = self.master.wall_ms(now);
                let seconds = ms.div_euclid(1_000);
                let micros = ms.rem_euclid(1_000).saturating_mul(1_000);
                Value::List(vec![Value::Text(seconds.to_string()), Value::Text(micros.to_string())])
            }
            ["CONFIG", "GET", "*append*"] => self.persistence(),
            ["SCAN", cursor, ..] => self.scan(cursor),
            ["PUBLISH", channel, message] => count((self.publish)(channel, message).into()),

            ["EXISTS", ref keys @ ..] => {
                count(keys.iter().filter(|key| self.master.get(key, now).is_some()).count())
            }
            ["DEL", ref keys @ ..] => {
                count(keys.iter().filter(|key| self.master.delete(key, now)).count())
            }
            ["PTTL", key] => Value::Integer(self.master.pttl(key, now)),
            ["PEXPIRE", key, ttl] => count(self.master.set_ttl(key, parse(ttl)?, now).into()),
            ["PEXPIRE", key, ttl, "GT"] => self.lengthen_ttl(key, parse(ttl)?),

            ["GET", key] => text_or_nil(self.text(key)?),
            ["MGET", ref keys @ ..] => {
                // Unlike `GET`, this treats a key of another type as missing.
                let texts = keys.iter().map(|key| self.text(key).unwrap_or(None));
                Value::List(texts.map(text_or_nil).collect())
            }
            // The client probes for refused writes in this way, with a key that never exists.
            ["SET", _, "", "XX"] => Value::Nil,
            ["SET", key, text, ref options @ ..] => self.set(key, text, options)?,
            ["INCR", key] => self.increment(key)?,

            ["ZADD", key, "0", member] => {
                self.change_set(key, |set| count(set.insert(member.to_owned()).into()))?
            }
            ["ZPOPMIN", key] => self.change_set(key, |set| match set.pop_first() {
                Some(member) => Value::List(vec![Value::Text(member), Value::Text("0".to_owned())]),
                None => Value::List(Vec::new()),
            })?,
            // `queue.lua` passes this invalid count to test its permission.
            ["ZPOPMIN", _, "x"] => return Err(NOT_AN_INTEGER.to_owned()),
            ["ZREMRANGEBYLEX", key, min, max] => self.change_set(key, |set| {
                let before = set.len();
                set.retain(|member| !is_in_range(member, min, max));
                count(before.saturating_sub(set.len()))
            })?,
            ["ZRANGE", key, "0", "-1"] => {
                Value::List(self.sorted_set(key)?.into_iter().map(Value::Text).collect())
            }

            _ => self.execute_on_hash(command)?,
        })
    }

    /// Fails if the ACL denies the command, or the server's memory is too full for it.
    fn check_allowed(&mut self, command: &[&str]) -> Result<(), String> {
        let Some(name) = command.first() else { return Ok(()) };
        if self.master.denied.contains(*name) {
            return Err("ERR The user executing the script can't run this command".to_owned());
        }

        self.has_written |= OTHER_WRITES.contains(name);
        match &self.master.error {
            Some(full) if GROWING_WRITES.contains(name) && !self.has_written => Err(full.clone()),
            Some(_) | None => Ok(()),
        }
    }

    fn persistence(&self) -> Value {
        let policy = self.master.fsync_policy();
        let settings = [
            ["appendonly", if policy.is_some() { "yes" } else { "no" }],
            ["appendfsync", policy.unwrap_or("everysec")],
            ["no-appendfsync-on-rewrite", "no"],
        ];
        Value::List(
            settings.into_iter().flatten().map(|word| Value::Text(word.to_owned())).collect(),
        )
    }

    /// Ignores the pattern, which the client applies again. A cursor is `>` and the last key examined.
    fn scan(&self, cursor: &str) -> Value {
        let after = cursor.strip_prefix('>');
        let is_unread = |key: &&String| after.is_none_or(|after| key.as_str() > after);
        let page: Vec<_> =
            self.master.keys.keys().filter(is_unread).take(PAGE_SIZE).cloned().collect();

        let has_more = page.last() < self.master.keys.keys().last();
        let next = page.last().filter(|_| has_more).map_or("0".to_owned(), |key| format!(">{key}"));
        Value::List(vec![
            Value::Text(next),
            Value::List(page.into_iter().map(Value::Text).collect()),
        ])
    }

    /// Executes a hash command, treating a missing key as an empty hash. This is the fallback of
    /// `execute`, so it also rejects the commands that the simulator does not model.
    fn execute_on_hash(&mut self, command: &[&str]) -> CommandResult {
        let unknown = || format!("ERR the simulator does not model {command:?}");
        let [name, key, ref arguments @ ..] = *command else { return Err(unknown()) };
        let empty = BTreeMap::new();
        let hash = match self.master.get(key, self.now) {
            None => &empty,
            Some(Data::Hash(hash)) => hash,
            Some(_) => return Err(WRONG_TYPE.to_owned()),
        };

        match (name, arguments) {
            ("HMGET", fields) => {
                let values = fields.iter().map(|field| text_or_nil(hash.get(*field).cloned()));
                Ok(Value::List(values.collect()))
            }
            // Returns all fields in one page with the final cursor 0, as Redis does for a small
            // hash.
            ("HSCAN", _) => {
                let all = hash.iter().flat_map(|(field, value)| [field.clone(), value.clone()]);
                let page = Value::List(all.map(Value::Text).collect());
                Ok(Value::List(vec![Value::Text("0".to_owned()), page]))
            }
            ("HSET", pairs @ [_, _, ..]) => {
                let mut hash = hash.clone();
                let before = hash.len();
                for pair in pairs.chunks(2) {
                    let &[field, value] = pair else { return Err(unknown()) };
                    hash.insert(field.to_owned(), value.to_owned());
                }
                let added = hash.len().saturating_sub(before);
                self.store_hash(key, hash);
                Ok(count(added))
            }
            ("HDEL", fields @ [_, ..]) => {
                let mut hash = hash.clone();
                let removed = fields.iter().filter_map(|field| hash.remove(*field)).count();
                self.store_hash(key, hash);
                Ok(count(removed))
            }
            _ => Err(unknown()),
        }
    }

    /// A hash without fields does not exist.
    fn store_hash(&mut self, key: &str, hash: BTreeMap<String, String>) {
        if hash.is_empty() {
            self.master.delete(key, self.now);
        } else {
            self.master.update(key, Data::Hash(hash), self.now);
        }
    }

    /// A key without a TTL stays persistent.
    fn lengthen_ttl(&mut self, key: &str, ttl_ms: u64) -> Value {
        let left_ms = u64::try_from(self.master.pttl(key, self.now));
        let is_longer = left_ms.is_ok_and(|left_ms| ttl_ms > left_ms);
        if is_longer {
            self.master.set_ttl(key, ttl_ms, self.now);
        }
        count(is_longer.into())
    }

    fn increment(&mut self, key: &str) -> CommandResult {
        let number = match self.text(key)? {
            Some(text) => parse::<i64>(&text)?,
            None => 0,
        };
        let next = number.checked_add(1).ok_or(NOT_AN_INTEGER)?;
        self.master.update(key, Data::Text(next.to_string()), self.now);
        Ok(Value::Integer(next))
    }

    fn text(&self, key: &str) -> Result<Option<String>, String> {
        match self.master.get(key, self.now) {
            None => Ok(None),
            Some(Data::Text(text)) => Ok(Some(text.clone())),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    fn set(&mut self, key: &str, text: &str, options: &[&str]) -> CommandResult {
        let (only_if_missing, ttl) = match *options {
            [] => (false, None),
            ["NX"] => (true, None),
            ["PX", ttl] => (false, Some(ttl)),
            ["NX", "PX", ttl] => (true, Some(ttl)),
            _ => return Err("ERR syntax error".to_owned()),
        };

        let ttl_ms = ttl.map(parse).transpose()?;
        if ttl_ms == Some(0) {
            return Err("ERR invalid expire time in 'set' command".to_owned());
        }

        if only_if_missing && self.master.get(key, self.now).is_some() {
            return Ok(Value::Nil);
        }
        self.master.set(key, Data::Text(text.to_owned()), ttl_ms, self.now);
        Ok(Value::Ok)
    }

    fn sorted_set(&self, key: &str) -> Result<BTreeSet<String>, String> {
        match self.master.get(key, self.now) {
            None => Ok(BTreeSet::new()),
            Some(Data::SortedSet(set)) => Ok(set.clone()),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    /// Adds or removes members. A set without members does not exist.
    fn change_set(
        &mut self,
        key: &str,
        change: impl FnOnce(&mut BTreeSet<String>) -> Value,
    ) -> CommandResult {
        let mut set = self.sorted_set(key)?;
        let reply = change(&mut set);
        if set.is_empty() {
            self.master.delete(key, self.now);
        } else {
            self.master.update(key, Data::SortedSet(set), self.now);
        }
        Ok(reply)
    }
}

fn text_or_nil(text: Option<String>) -> Value {
    text.map_or(Value::Nil, Value::Text)
}

fn count(number: usize) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Parses an integer. Like Redis, accepts only its canonical form.
fn parse<N: std::str::FromStr + ToString>(text: &str) -> Result<N, String> {
    let number = text.parse().ok().filter(|number: &N| number.to_string() == text);
    number.ok_or_else(|| NOT_AN_INTEGER.to_owned())
}

/// Whether `member` lies between two bounds in the syntax of `ZREMRANGEBYLEX`.
fn is_in_range(member: &str, min: &str, max: &str) -> bool {
    let is_above = match min.split_at_checked(1) {
        Some(("[", min)) => member >= min,
        Some(("(", min)) => member > min,
        _ => min == "-",
    };
    let is_below = match max.split_at_checked(1) {
        Some(("[", max)) => member <= max,
        Some(("(", max)) => member < max,
        _ => max == "+",
    };
    is_above && is_below
}
