//! Decides whether a connection that the server denies should be replaced.
//!
//! The server keeps the sessions of a dropped user, and a session does not see a new grant on its
//! database. A denied connection may still be able to renew locks, so it is given up only once a new
//! one is known to work.

use std::time::Duration;

use tokio::sync::Mutex;

use super::route::Route;
use crate::{
    backend::relogin::Relogins,
    runtime::{Clock, Moment},
};

/// For how long a check covers the other connections.
const TRUST_FOR: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Denials(Mutex<State>);

#[derive(Default)]
struct State {
    relogins: Relogins,
    /// Until when new connections are assumed to work.
    trusted_until: Moment,
}

impl Denials {
    /// Records a denial. Concurrent calls wait for the same check.
    pub(super) async fn should_reconnect(&self, route: &Route) -> bool {
        let mut state = self.0.lock().await;
        let now = Clock::System.now();
        if now < state.trusted_until {
            return true;
        }

        let has_access = state.relogins.denied(now) && route.grants_access().await;
        if has_access {
            state.trusted_until = Clock::System.now().plus(TRUST_FOR);
        }
        has_access
    }
}
