//! Values in Redis or Valkey. A script checks the token and writes, in one step.
//!
//! ```no_run
//! use quorumlock::{
//!     FencingToken,
//!     fenced::redis::{Fence, WriteError},
//!     fred::clients::Client,
//! };
//!
//! async fn publish(redis: &Client, token: FencingToken) -> Result<(), WriteError> {
//!     let orders = Fence::of("orders:42");
//!     orders.set(redis, "orders:42", "shipped", token).await?;
//!     orders.hset(redis, "{orders:42}:lines", "7", "2 pieces", token).await
//! }
//! ```
//!
//! Use your own client, and the Redis that has the values. These need not be the nodes of the lock.
//!
//! # What the server has to keep
//!
//! The fence is a key without a ttl. A server that loses it accepts every token.
//!
//! - **Crashes**: a crash loses values and fences alike, and refused tokens may be accepted after it. With
//!   `appendfsync always` it loses nothing that was answered. With `everysec` it loses the last second, with snapshots
//!   all writes since the last one, and without persistence everything.
//! - **Failovers**: replication is asynchronous. A promoted replica may lack the last writes, values and fences alike.
//! - **Eviction**: use `noeviction` or a `volatile-` policy. An `allkeys-` policy evicts fences.
//! - Do not delete the fence, give it a ttl, or write the values without it. If you rename or restore a value, its
//!   fence stays where it was.
//!
//! # Cluster
//!
//! A script runs on keys of one slot. The fence is in the slot of the key with the resource's name: `orders:42` in the
//! example, and `{orders:42}:lines` by its hash tag. A name with a hash tag puts the fence in the slot of that tag.
//!
//! A name with a `}` and no hash tag does not work on a cluster. Its writes fail with `CROSSSLOT`, and write nothing.
//!
//! Redis 6.2 or newer, or Valkey.

mod script;

pub use script::FencedScript;

use fred::{
    error::Error,
    interfaces::ClientLike,
    types::{ClusterHash, CustomCommand, Value},
};

use super::StaleToken;
use crate::types::fencing_token::FencingToken;

/// The fence of a resource: a key in the same slot as the values that it guards.
///
/// Use one fence for all keys that one lock guards. A write to one of them then keeps older holders from all of them.
/// Only writes through the fence are checked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fence {
    key: String,
}

impl Fence {
    /// The fence of a resource, in the slot of the key with that name.
    #[must_use]
    pub fn of(resource: &str) -> Self {
        // No two resources share a fence: the two forms begin differently.
        Self::at(&if has_hash_tag(resource) {
            format!("quorumlock:fence-of:{resource}")
        } else {
            format!("quorumlock:fence:{{{resource}}}")
        })
    }

    /// The fence in this key. Use the key for nothing else.
    #[must_use]
    pub fn at(key: &str) -> Self {
        Self { key: key.to_owned() }
    }

    /// The key of the fence. It holds decimal digits.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Raises the fence without writing a value. From then on, older holders are refused.
    ///
    /// Call it before you read what your writes depend on: no older holder can change that in between. The writes must
    /// still go through the fence.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set), but for [`WriteError::WrongType`].
    ///
    /// # Cancel safety
    ///
    /// After a drop the fence may or may not be raised. Both are safe.
    pub async fn claim<C: ClientLike>(
        &self,
        client: &C,
        token: FencingToken,
    ) -> Result<(), WriteError> {
        self.eval(client, &script::CLAIM, &[], Vec::new(), token).await.map(drop)
    }

    /// Sets the string at `key`, and raises the fence. The key loses its ttl.
    ///
    /// The options of your client set the time-out and the number of attempts. A second attempt changes nothing. It is
    /// refused if a newer holder came in between.
    ///
    /// # Errors
    ///
    /// [`WriteError::Stale`] if the fence has seen a larger token. After [`WriteError::Redis`] and
    /// [`WriteError::Unreadable`] the value may be written. After any other error it is not.
    ///
    /// # Cancel safety
    ///
    /// After a drop the value may still be written, if its token is not stale by then.
    pub async fn set<C: ClientLike>(
        &self,
        client: &C,
        key: &str,
        value: impl AsRef<[u8]> + Send,
        token: FencingToken,
    ) -> Result<(), WriteError> {
        let args = vec![bytes(value.as_ref())];
        self.eval(client, &script::SET, &[key], args, token).await.map(drop)
    }

    /// Sets a field of the hash at `key`, and raises the fence.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set).
    ///
    /// # Cancel safety
    ///
    /// As [`set`](Self::set).
    pub async fn hset<C: ClientLike>(
        &self,
        client: &C,
        key: &str,
        field: impl AsRef<[u8]> + Send,
        value: impl AsRef<[u8]> + Send,
        token: FencingToken,
    ) -> Result<(), WriteError> {
        let args = vec![bytes(field.as_ref()), bytes(value.as_ref())];
        self.eval(client, &script::HSET, &[key], args, token).await.map(drop)
    }

    /// Raises the fence, runs the script, and returns its result.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set), but for [`WriteError::WrongType`]. An error of the script itself is a
    /// [`WriteError::Redis`]. The fence stays raised then, and earlier writes of the script stay.
    ///
    /// # Cancel safety
    ///
    /// As [`set`](Self::set). A script that the client sends twice runs twice.
    pub async fn run<C: ClientLike>(
        &self,
        client: &C,
        script: &FencedScript,
        keys: &[&str],
        args: &[&[u8]],
        token: FencingToken,
    ) -> Result<Value, WriteError> {
        let args = args.iter().map(|arg| bytes(arg)).collect();
        self.eval(client, script, keys, args, token).await
    }

    async fn eval<C: ClientLike>(
        &self,
        client: &C,
        script: &FencedScript,
        keys: &[&str],
        args: Vec<Value>,
        token: FencingToken,
    ) -> Result<Value, WriteError> {
        if token > FencingToken::MAX {
            return Err(WriteError::TooLarge { presented: token });
        }
        if keys.contains(&self.key()) {
            return Err(WriteError::IsFence { key: self.key.clone() });
        }
        let mut request = vec![keys.len().saturating_add(1).to_string().into(), self.key().into()];
        request.extend(keys.iter().map(|key| Value::from(*key)));
        request.push(token.to_string().into());
        request.extend(args);
        let reply = match send(client, "EVALSHA", script.digest(), request.clone()).await {
            // A server without the script has done nothing.
            Err(error) if error.details().starts_with("NOSCRIPT") => {
                send(client, "EVAL", script.text(), request).await
            }
            sent => sent,
        };
        self.decode(reply?, keys, token)
    }

    /// Reads a reply. The scripts say what each one means.
    fn decode(
        &self,
        reply: Value,
        keys: &[&str],
        presented: FencingToken,
    ) -> Result<Value, WriteError> {
        let Value::Array(items) = reply else { return Err(WriteError::Unreadable) };
        let mut items = items.into_iter();
        let code = items.next();
        let what = items.next().unwrap_or(Value::Null);
        let text = what.as_string().unwrap_or_default();
        match code {
            Some(Value::Integer(1)) => Ok(what),
            Some(Value::Integer(0)) => {
                let newest = text.parse().map_err(|_| WriteError::Unreadable)?;
                Err(StaleToken { presented, newest: FencingToken::new(newest) }.into())
            }
            Some(Value::Integer(-1)) => {
                Err(WriteError::BadFence { key: self.key.clone(), found: text })
            }
            Some(Value::Integer(-2)) => {
                let key = keys.first().copied().unwrap_or_default().to_owned();
                Err(WriteError::WrongType { key, found: text })
            }
            _ => Err(WriteError::Unreadable),
        }
    }
}

/// Calls a script by its digest or its text. It is a custom command, because fred ignores options on `eval` and
/// `evalsha`. The first key is the third argument.
async fn send<C: ClientLike>(
    client: &C,
    command: &'static str,
    script: &str,
    request: Vec<Value>,
) -> Result<Value, Error> {
    let command = CustomCommand::new_static(command, ClusterHash::Offset(2), false);
    let mut args = vec![Value::from(script)];
    args.extend(request);
    client.custom(command, args).await
}

fn bytes(value: &[u8]) -> Value {
    Value::Bytes(value.to_vec().into())
}

/// Whether the key has a hash tag: a text between the first `{` and the next `}`. The tag alone decides the slot.
fn has_hash_tag(key: &str) -> bool {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    tag.is_some_and(|(tag, _)| !tag.is_empty())
}

/// Why a fenced write failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The fence has seen a larger token. Nothing was written.
    #[error(transparent)]
    Stale(#[from] StaleToken),
    /// The number is above [`FencingToken::MAX`], so it is no token of a lock. It was not sent: it would keep all tokens
    /// out for good.
    #[error("{presented} is too large for a fencing token")]
    TooLarge {
        /// The number that was to be presented.
        presented: FencingToken,
    },
    /// The write was to the key of the fence itself. Nothing was sent.
    #[error("{key:?} is the key of the fence")]
    IsFence {
        /// The key.
        key: String,
    },
    /// The key of the fence holds something else. Nothing was written.
    #[error("{key:?} holds {found:?}, which is no fence")]
    BadFence {
        /// The key of the fence.
        key: String,
        /// The type of the value there, or the beginning of the string.
        found: String,
    },
    /// The key holds a value of another type. Nothing was written.
    #[error("{key:?} holds a {found}, which is not what was to be written")]
    WrongType {
        /// The key.
        key: String,
        /// The type of the value there.
        found: String,
    },
    /// No script gives such a reply. It may come from a client that only queues commands. The value may be written.
    #[error("the reply is not that of the script")]
    Unreadable,
    /// The server refused, or the client failed. The value may be written.
    #[error("the fenced write failed")]
    Redis(#[from] Error),
}

impl WriteError {
    /// Whether the token is stale: another client holds the lock, or has held it since.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Stale(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use fred::util::redis_keyslot;
    use proptest::prelude::*;

    fn slot(key: &str) -> u16 {
        redis_keyslot(key.as_bytes())
    }

    #[test]
    fn a_fence_is_in_the_slot_of_its_resource() {
        for resource in ["orders:42", "{orders:42}:lines", "a{b}c{d}", "{", "a{b", "é"] {
            let fence = Fence::of(resource);
            assert_eq!(slot(fence.key()), slot(resource), "{resource:?}: {}", fence.key());
        }
        assert_eq!(slot(Fence::of("orders:42").key()), slot("{orders:42}:lines"));
    }

    #[test]
    fn a_fence_has_the_documented_key() {
        assert_eq!(Fence::of("orders:42").key(), "quorumlock:fence:{orders:42}");
        assert_eq!(Fence::of("{orders:42}:lines").key(), "quorumlock:fence-of:{orders:42}:lines");
        assert_eq!(Fence::at("x").key(), "x");
    }

    proptest! {
        #[test]
        fn fences_are_in_the_slot_of_any_resource_without_a_stray_brace(resource in "[a-c:{é]{1,9}") {
            prop_assert_eq!(slot(Fence::of(&resource).key()), slot(&resource));
        }

        #[test]
        fn tagged_resources_keep_their_tag(a in "[a-c:]{0,3}", tag in "[a-c:]{1,3}", b in "[a-c{}]{0,4}") {
            let resource = format!("{a}{{{tag}}}{b}");
            prop_assert_eq!(slot(Fence::of(&resource).key()), slot(&tag));
        }

        #[test]
        fn no_two_resources_share_a_fence(a in "[a{}:]{0,5}", b in "[a{}:]{0,5}") {
            prop_assert_eq!(Fence::of(&a) == Fence::of(&b), a == b);
            prop_assert_ne!(Fence::of(&a), Fence::of(&format!("{{{a}}}")));
        }
    }

    fn decoded(items: Vec<Value>) -> Result<Value, WriteError> {
        Fence::at("f").decode(Value::Array(items), &["k"], FencingToken::new(3))
    }

    #[test]
    fn replies_are_read_as_documented_in_the_scripts() {
        assert_eq!(decoded(vec![1.into()]).unwrap(), Value::Null);
        assert_eq!(decoded(vec![1.into(), "x".into()]).unwrap(), Value::from("x"));
        let stale = decoded(vec![0.into(), "9007199254740991".into()]).unwrap_err();
        let newest = FencingToken::MAX;
        let expected = StaleToken { presented: FencingToken::new(3), newest };
        assert!(matches!(stale, WriteError::Stale(stale) if stale == expected), "{stale:?}");
        let fence = decoded(vec![(-1).into(), "list".into()]).unwrap_err();
        assert_eq!(fence.to_string(), "\"f\" holds \"list\", which is no fence");
        let value = decoded(vec![(-2).into(), "list".into()]).unwrap_err();
        assert!(value.to_string().starts_with("\"k\" holds a list"), "{value}");
    }

    #[test]
    fn what_no_script_replies_is_no_success() {
        for items in [vec![], vec![2.into()], vec!["1".into()], vec![0.into(), "x".into()]] {
            let error = decoded(items).unwrap_err();
            assert!(matches!(error, WriteError::Unreadable), "{error:?}");
        }
        let queued = Fence::at("f").decode("QUEUED".into(), &[], FencingToken::new(3));
        assert!(matches!(queued, Err(WriteError::Unreadable)), "{queued:?}");
    }
}
