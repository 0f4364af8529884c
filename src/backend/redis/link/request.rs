//! Encodes operations as Redis commands.
//!
//! Besides its own key, a lock has a fencing *counter* and a *queue* of waiters. All locks on a server
//! share the [`FleetKeys`]:
//!
//! - A request can name the marker ID that it expects.
//! - The *max* is an upper bound on the fencing tokens issued.
//! - The *mirror* is a hash from which evicted keys are restored. Only servers that can evict need it.

use std::slice;

use crate::backend::redis::{
    protocol::{
        ExpectedMarker, FleetKeys, Operation, Polling,
        script::{MIRROR_COMMANDS, copy_record, exists, update_record},
    },
    wire::{Arguments, Command},
};

/// The counter TTL that a fleet of one node passes. It has no second round, so it needs no counters.
const NO_COUNTER: u64 = 1;

/// Encodes the requests of one connection.
pub(super) struct Encoder<'a> {
    /// The digest of the lock script.
    pub(super) digest: &'a str,
    /// The suffix of the connection's channel, if it is subscribed.
    pub(super) channel: Option<&'a str>,
    /// Whether the client mirrors on this node.
    pub(super) is_mirrored: bool,
}

impl Encoder<'_> {
    /// Returns the command for an operation. The lock script echoes `call_id`.
    pub(super) fn request(
        &self,
        call_id: u64,
        operation: &Operation,
        marker_id: &ExpectedMarker,
    ) -> Option<Command> {
        if operation.owner().is_some() {
            return self.lock_call(call_id, slice::from_ref(operation), marker_id);
        }

        let mut arguments = Arguments::of(1);
        let name = self.put_other_call(operation, &marker_id.keys, &mut arguments)?;
        Some(Command { name, arguments, operations: 1 })
    }

    /// Appends the arguments of a probe or of a write to a record, and returns the command's name.
    ///
    /// Returns `None` for an operation on a lock. On a server that can evict, records are written
    /// by a script that also stores them in the mirror.
    fn put_other_call(
        &self,
        operation: &Operation,
        fleet: &FleetKeys,
        args: &mut Arguments,
    ) -> Option<&'static str> {
        let is_mirrored = self.is_mirrored;
        let mirror = fleet.mirror.as_str();

        // The arguments of `EVAL` are the script, the number of keys, the keys, and the script's arguments.
        match operation {
            Operation::Ping { nonce } => {
                args.put_number(*nonce);
                Some("PING")
            }
            Operation::Exists { keys } => {
                args.put(exists());
                args.put_count(keys.len());
                for key in keys {
                    args.put(key.as_str());
                }
                Some("EVAL")
            }
            Operation::Remember { key, text, ttl_ms } if is_mirrored => {
                args.put_all(&[&MIRROR_COMMANDS, "2", mirror, key.as_str(), "write", text]);
                args.put_number(*ttl_ms);
                Some("EVAL")
            }
            Operation::Remember { key, text, ttl_ms } => {
                args.put_all(&[key.as_str(), text, "PX"]);
                args.put_number(*ttl_ms);
                Some("SET")
            }
            Operation::UpdateRecord { key, text, ttl_ms, revision } => {
                if is_mirrored {
                    args.put_all(&[&MIRROR_COMMANDS, "2", mirror, key.as_str(), "update", text]);
                } else {
                    args.put_all(&[update_record(), "1", key.as_str(), text]);
                }
                args.put_number(*ttl_ms);
                args.put_number(*revision);
                Some("EVAL")
            }
            Operation::CopyRecord { key, text, ttl_ms, lock, owner, margin_ms } => {
                let key = key.as_str();
                let value = fleet.lock_value(lock, *owner);
                let lock = lock.as_str();
                if is_mirrored {
                    args.put_all(&[&MIRROR_COMMANDS, "3", mirror, key, lock, "copy", text]);
                } else {
                    args.put_all(&[copy_record(), "2", key, lock, text]);
                }
                args.put_number(*ttl_ms);
                args.put(&value);
                args.put_number(*margin_ms);
                Some("EVAL")
            }
            Operation::Acquire { .. }
            | Operation::Raise { .. }
            | Operation::Refill { .. }
            | Operation::Extend { .. }
            | Operation::Detach { .. }
            | Operation::Resume { .. }
            | Operation::Undo { .. }
            | Operation::Release { .. } => None,
        }
    }

    /// Returns the call of the lock script, which `lock.lua` describes, or `None`
    /// unless the operations are alike.
    pub(super) fn lock_call(
        &self,
        call_id: u64,
        operations: &[Operation],
        marker_id: &ExpectedMarker,
    ) -> Option<Command> {
        let (first, others) = operations.split_first()?;
        if !others.iter().all(|other| other.is_like(first)) {
            return None;
        }

        let mut args = Arguments::of(operations.len());
        args.put(self.digest);
        self.put_keys(operations, marker_id, &mut args)?;
        self.put_header(call_id, first, &marker_id.keys, &mut args)?;
        args.put(&marker_id.mark);

        for operation in operations {
            let [separator, identity] = marker_id.keys.value_suffix(operation.key()?);
            args.put_parts([operation.owner()?.text().as_str(), separator, identity]);
        }
        for operation in operations {
            if let Operation::Raise { token, .. } = operation {
                args.put_number(token.get());
            }
        }
        Some(Command { name: "EVALSHA", arguments: args, operations: operations.len() })
    }

    /// Appends the number of keys, and the keys.
    fn put_keys(
        &self,
        operations: &[Operation],
        marker_id: &ExpectedMarker,
        args: &mut Arguments,
    ) -> Option<()> {
        let fleet = &marker_id.keys;
        let first = operations.first()?;

        // During a slot migration, a command fails unless all its keys are on one server. An
        // extension therefore names as few as it can.
        #[expect(clippy::wildcard_enum_match_arm, reason = "any operation may name all keys")]
        let (fleet_keys, namespaces): (_, &[&str]) = match first {
            Operation::Extend { key, .. } if marker_id.is_none() => ([key, key], &[]),
            Operation::Extend { .. } => ([&fleet.marker, &fleet.marker], &[]),
            Operation::Raise { .. } => ([&fleet.marker, &fleet.max], &["fence:"]),
            _ => ([&fleet.marker, &fleet.max], &["fence:", fleet.queue_namespace()]),
        };
        let keys_per_lock = namespaces.len().saturating_add(1);
        let fleet_key_count = if self.is_mirrored { 3 } else { 2 };
        args.put_count(
            operations.len().saturating_mul(keys_per_lock).saturating_add(fleet_key_count),
        );

        for key in fleet_keys {
            args.put(key.as_str());
        }
        for operation in operations {
            args.put(operation.key()?.as_str());
        }
        for namespace in namespaces {
            for operation in operations {
                args.put_parts([fleet.prefix.as_str(), namespace, fleet.name_of(operation.key()?)]);
            }
        }
        if self.is_mirrored {
            args.put(fleet.mirror.as_str());
        }
        Some(())
    }

    /// Appends the parameters that the operations of a call share.
    fn put_header(
        &self,
        call_id: u64,
        operation: &Operation,
        fleet: &FleetKeys,
        args: &mut Arguments,
    ) -> Option<()> {
        let (name, [ttl_ms, mut idle_ms, number]) = operation.function()?;
        if operation.is_fenced() && fleet.is_single_node {
            idle_ms = NO_COUNTER;
        }

        args.push(name);
        for field in [self.is_mirrored.into(), ttl_ms, idle_ms] {
            args.push_number(' ', field);
        }
        if let Operation::Detach { .. } = operation {
            args.push(&format!(" {number:016x}"));
        } else {
            args.push_number(' ', number);
        }
        args.push(" ");
        match (operation.polling().map(Polling::word), self.channel) {
            (Some(word), _) => args.push(word),
            (None, Some(channel)) if operation.waiter().is_some() => {
                args.push(fleet.channels.as_str());
                args.push(channel);
            }
            (None, _) => args.push("-"),
        }
        args.push_number(' ', call_id);
        args.end();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Key, OwnerId};

    fn owner(id: u8) -> OwnerId {
        OwnerId::parse(&format!("{id:032x}")).unwrap()
    }

    fn acquire(name: &str, id: u8, idle_ms: u64) -> Operation {
        Operation::Acquire {
            key: Key::new(name),
            owner: owner(id),
            ttl_ms: 5,
            idle_ms,
            number: 1,
            polling: None,
        }
    }

    /// Returns the arguments of call 8 that follow the digest, separated by bars.
    fn encode(operations: &[Operation], keys: FleetKeys, is_mirrored: bool) -> Option<String> {
        let marker_id = ExpectedMarker { keys, mark: "m".to_owned() };
        let encoder = Encoder { digest: "digest", channel: Some("c"), is_mirrored };
        let command = encoder.lock_call(8, operations, &marker_id)?;
        Some(command.arguments.iter().skip(1).collect::<Vec<_>>().join("|"))
    }

    #[test]
    fn call_encodes_shared_parameters_once() {
        let keys = FleetKeys::with_prefix("q:").with_identity("pod-7");
        let operations = [acquire("a", 1, 9), acquire("q:lock:b", 2, 9)];
        let expected = format!(
            "8|q:marker|q:max|a|q:lock:b|q:fence:a|q:fence:b|q:wait:a|q:wait:b|\
             acquire 0 5 9 1 q:to:c 8|m|{}@pod-7|{}@pod-7",
            owner(1),
            owner(2)
        );
        assert_eq!(encode(&operations, keys, false), Some(expected));
    }

    #[test]
    fn raises_share_a_call_and_keep_their_tokens() {
        let raise = |name, token| Operation::Raise {
            key: Key::new(name),
            owner: owner(1),
            idle_ms: 5,
            token: crate::FencingToken::new(token),
        };
        let expected = format!(
            "7|q:marker|q:max|a|b|q:fence:a|q:fence:b|q:mirror|raise 1 0 5 0 - 8|m|{0}|{0}|90|80",
            owner(1)
        );
        let keys = FleetKeys::with_prefix("q:");
        assert_eq!(encode(&[raise("a", 90), raise("b", 80)], keys, true), Some(expected));
    }

    #[test]
    fn only_alike_lock_operations_share_a_call() {
        let keys = || FleetKeys::with_prefix("q:");
        assert_eq!(encode(&[acquire("a", 1, 9), acquire("b", 2, 0)], keys(), false), None);
        assert_eq!(encode(&[Operation::Ping { nonce: 1 }], keys(), false), None);
    }
}
