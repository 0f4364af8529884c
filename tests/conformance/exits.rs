//! A program that exits before its releases are confirmed logs a warning.

use quorumlock::{LockGuard, Locker};
use tokio::runtime::Builder;

use crate::{logs::Logs, stores::Store, support, support::timing::LIMIT};

/// Runs a program that acquires `name`, and counts its warnings. The result of `end` outlives the runtime.
fn warnings<T>(
    store: &impl Store,
    name: &str,
    end: impl AsyncFnOnce(&Locker, LockGuard) -> T,
) -> usize {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let kept = Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let locker = store.builder().new_fleet().connect_timeout(LIMIT).connect().await.unwrap();
        end(&locker, locker.acquire(name).await.unwrap()).await
    });
    drop(kept);
    logs.take().iter().filter(|line| line.contains("shutdown()")).count()
}

fn check(store: &impl Store) {
    assert_eq!(warnings(store, "dropped", async |_, guard| drop(guard)), 1);
    assert_eq!(warnings(store, "kept", async |_, guard| guard), 1);
    assert_eq!(warnings(store, "released", async |_, guard| guard.release().await.unwrap()), 0);
    let detached = async |_: &Locker, guard: LockGuard| guard.detach(LIMIT).await.unwrap();
    assert_eq!(warnings(store, "detached", detached), 0);
    let refused = async |locker: &Locker, guard: LockGuard| {
        let _ticket = guard.detach(LIMIT).await.unwrap();
        locker.try_acquire("refused").await.unwrap_err();
    };
    assert_eq!(warnings(store, "refused", refused), 0);
    assert_eq!(
        warnings(store, "shut down", async |locker, guard| (locker.shutdown().await, guard)),
        0
    );
}

mod quorum {
    #[test]
    fn early_exit_warns() {
        super::check(&super::support::Fleet::start(3));
    }
}

#[cfg(feature = "etcd")]
#[test]
fn etcd_early_exit_warns() {
    check(&support::etcd::Etcds::with_args(1, &[]));
}

#[cfg(feature = "postgres")]
#[test]
fn postgres_early_exit_warns() {
    check(&crate::database::Database::direct());
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_early_exit_warns() {
    check(&support::mysql::MySql::start());
}
