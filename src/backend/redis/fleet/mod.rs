//! The operator's commands `fleet reset` and `fleet admit`.

pub(crate) mod reset;
pub(crate) mod admit;
pub(crate) mod admit_shards;
