//! The child process that runs a fixed number of pairs while readers hold a lock.
//!
//! `run_shared` joins those readers, and `run` uses new names.

use super::{
    client::{names, pairs, pairs_per_task},
    lockstep::Lockstep,
};
use crate::{
    child,
    locker::{AnyLocker, Kind},
    plan::on_new_thread,
    readers::overlap,
};

/// The child mode that selects [`run`].
pub const MODE: &str = "count-readers";

/// Child entry point.
pub fn run(arguments: &[&str]) {
    let [kind, others, tasks, url] = arguments else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let others = others.parse().expect("a number");
    let tasks = tasks.parse().expect("a number");

    let lockstep = Lockstep::new(None);
    lockstep.runtime().block_on(async {
        let io_thread = on_new_thread(lockstep.runtime());
        let builder = overlap::builder((*url).to_owned()).runtime(io_thread);
        let client = overlap::connect(builder).await.expect("connected");
        let _guards = overlap::hold(&client, others).await.expect("readers");
        let locker = if kind == Kind::Shared {
            AnyLocker::Overlapping(client, overlap::LOCK)
        } else {
            AnyLocker::Ours(client)
        };

        let warm_up = names("warmup", tasks, pairs_per_task(tasks) / 5);
        let counted = names("orders", tasks, pairs_per_task(tasks));
        pairs(vec![locker.clone()], warm_up).await;
        child::ready();
        pairs(vec![locker.clone()], counted).await.report();
    });
}
