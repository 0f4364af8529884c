//! The scripts of inspections and operators. Those of the lock protocol are in
//! [`script`](crate::backend::redis::protocol::script).

#[derive(Clone, Copy)]
pub(super) enum Lua {
    Delete,
    MaySubscribe,
    Permissions,
    ProbeWrite,
    ReadLocks,
    Revoke,
    Wake,
}

impl Lua {
    /// Returns the file, without its includes.
    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Delete => include_str!("delete.lua"),
            Self::MaySubscribe => include_str!("may_subscribe.lua"),
            Self::Permissions => include_str!("permissions.lua"),
            Self::ProbeWrite => include_str!("probe_write.lua"),
            Self::ReadLocks => include_str!("read_locks.lua"),
            Self::Revoke => include_str!("revoke.lua"),
            Self::Wake => include_str!("wake.lua"),
        }
    }
}
