//! Job records.

use std::assert_matches;

use quorumlock::Schedule;

use super::*;

#[tokio::test]
async fn job_starts_only_under_its_lock_but_is_recorded_after_losing_it() {
    let (server, locker) = start().await;
    let lose_lock =
        async |_: &mut LockGuard| Ok::<String, ()>(server.sql("DELETE FROM quorumlock.locks"));
    let result = locker.once("job", HOUR, lose_lock).await;
    assert_matches!(result, Err(quorumlock::OnceError::Release { .. }));
    assert_eq!(run_once(&locker).await, Once::AlreadyRan);

    server.sql(
        "CREATE FUNCTION expire() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.expires_at := now(); RETURN NEW; END $$;
         CREATE TRIGGER expire BEFORE UPDATE ON quorumlock.locks FOR EACH ROW EXECUTE FUNCTION expire()",
    );
    let result = locker.once("other", HOUR, lose_lock).await;
    assert_matches!(result, Err(quorumlock::OnceError::Acquire(_)));
}

#[tokio::test]
async fn trigger_runs_once_although_its_reply_is_lost() {
    let (server, proxy, operator) = start_with_proxy().await;
    let (replica, runs) = (connect(server.port()).await, std::cell::Cell::new(0));
    let job = async |_: &FencedGuard, _| {
        runs.set(runs.get() + 1);
        Ok::<(), String>(())
    };
    let trigger = async {
        until_rows(&server, 1, "quorumlock.records").await;
        until_rows(&server, 0, "quorumlock.holders").await;
        // Delays the write, but not the reads before it.
        let blocker = server.connect().await;
        blocker.batch_execute("BEGIN; LOCK quorumlock.records IN SHARE MODE").await.unwrap();
        let lose_reply = async {
            let write = "pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%INSERT INTO quorumlock.records%'";
            until_rows(&server, 1, write).await;
            proxy.drop_replies();
            blocker.batch_execute("COMMIT").await.unwrap();
            eventually_async("the run", LIMIT, || runs.get() == 1).await;
            proxy.cut_and_pass();
        };
        let (result, ()) = tokio::join!(operator.trigger_job("job"), lose_reply);
        // A call that times out on a slow machine must not repeat the request either.
        assert_ne!(result, Ok(false));
        let trigger = "SELECT encode(value, 'escape') FROM quorumlock.records WHERE encode(name, 'escape') LIKE '%trigger%'";
        assert!(server.sql(trigger).contains(" 2 closed="), "{result:?}: {}", server.sql(trigger));
    };
    tokio::select! {
        () = trigger => {}
        result = replica.schedule("job", Schedule::every(1_000_000 * HOUR), job) => panic!("{result:?}"),
    }
}
