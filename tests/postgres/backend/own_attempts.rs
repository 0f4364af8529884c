//! Calls that meet the lease of the client's own failed attempt.

use quorumlock::RunError;

use super::*;

/// Makes the first grant outlast its timeout, and ignores every release.
const SLOW_GRANT: &str = "
    CREATE SEQUENCE grants;
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.owner IS NOT NULL AND nextval('public.grants') = 1 THEN PERFORM pg_sleep(4); END IF;
        RETURN NEW;
    END $$;
    CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON quorumlock.locks
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow();
    CREATE OR REPLACE FUNCTION quorumlock.release(p_name bytea, p_owner uuid) RETURNS text
        LANGUAGE sql AS $$ SELECT 'released' $$";

#[tokio::test]
#[ignore = "slow"]
async fn try_run_does_not_skip_work_behind_its_own_attempt() {
    let server = Postgres::start();
    let locker = Locker::builder().urls(&server.tcp_url()).new_fleet().connect().await.unwrap();
    server.sql(SLOW_GRANT);
    assert!(locker.try_acquire("x").await.unwrap_err().is_no_quorum());
    assert_eq!(locker.try_run("x", async |_| Ok::<_, RunError>(())).await, Ok(Some(())));
}
