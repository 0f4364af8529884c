//! Error messages name what the caller requested, and group nodes with the same outcome.

use std::fmt::{Debug, Display};

use quorumlock::{LockOptions, Locker, OnceError, OptionsError};
use tokio::time::sleep;

use crate::{
    fixture::{
        connect, new_cluster, new_fleet, one_client, process_with, report_token, set_round_trip,
        succeed,
    },
    support::{
        quarantine::connect_despite_quarantine,
        timing::{HOUR, MS, SECOND, SECS},
    },
};

#[tokio::test(start_paused = true)]
async fn errors_name_the_lock_and_group_nodes() {
    let cluster = new_cluster(3);
    let locker = Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap();
    let guard = locker.acquire("a\n").await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));
    let (acquire, release) = tokio::join!(locker.try_acquire("b"), guard.release());
    let (acquire, release) = (acquire.unwrap_err().to_string(), release.unwrap_err().to_string());
    assert!(
        acquire.starts_with(r#"cannot acquire "b": too few nodes are available [n0, n1"#),
        "{acquire}"
    );
    assert!(release.starts_with(r#"cannot confirm the release of "a\n": "#), "{release}");
}

#[tokio::test(start_paused = true)]
async fn only_a_quarantine_comes_with_advice_to_wait() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap();
    cluster.set_error(0, Some("NOPERM this user has no permissions to run this command"));
    sleep(10 * SECOND).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("NOPERM") && !error.contains("quarantine ends"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn only_a_wait_that_has_timed_out_names_its_option() {
    let names_option = |error: &dyn Display| error.to_string().contains("raise wait_timeout");
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await.with_options(LockOptions::new().wait_timeout(SECOND));
    let guards =
        (locker.acquire("a").await, locker.permit("p", 1).await, locker.acquire_shared("r").await);
    assert!(names_option(&locker.acquire("a").await.unwrap_err()));
    assert!(names_option(&locker.acquire_all(["a", "b"]).await.unwrap_err()));
    assert!(names_option(&locker.permit("p", 1).await.unwrap_err()));
    assert!(names_option(&locker.acquire_fenced("r").await.unwrap_err()));
    assert!(!names_option(&locker.try_acquire("a").await.unwrap_err()));
    drop(guards);

    let empty = new_cluster(1);
    let locker =
        connect_despite_quarantine(Locker::builder().sim(&empty).wait_timeout(SECOND)).await;
    assert!(names_option(&locker.acquire("a").await.unwrap_err()));
    assert!(names_option(&locker.try_run("a", succeed).await.unwrap_err()));
    assert!(!names_option(&locker.try_acquire("a").await.unwrap_err()));
}

#[tokio::test(start_paused = true)]
async fn loss_by_max_hold_names_that_option() {
    let (_cluster, locker) = one_client(1).await;
    let locker = locker.with_options(LockOptions::new().max_hold(SECOND));
    let run = locker.acquire("a").await.unwrap().run(sleep(HOUR)).await;
    let once =
        locker.once("b", HOUR, async |_| std::future::pending::<Result<(), &str>>().await).await;
    for error in [run.unwrap_err().to_string(), once.unwrap_err().to_string()] {
        assert!(error.contains("max_hold"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_minority_does_not_look_hung() {
    let (cluster, locker) = one_client(5).await;
    (0..3).for_each(|node| cluster.crash(node));
    let locker = locker.with_options(LockOptions::new().wait_timeout(SECOND));
    let error = locker.acquire("a").await.unwrap_err().to_string();
    assert!(error.contains("n3, n4: not awaited") && !error.contains("no reply"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn errors_name_the_requested_permit_or_lock() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).wait_timeout(SECOND).connect().await.unwrap();
    let guards = [
        ("a permit of \"p\"", locker.permit("p", 1).await.unwrap()),
        ("\"r\"", locker.acquire_shared("r").await.unwrap()),
        ("\"w\"", locker.acquire_fenced("w").await.unwrap().into()),
    ];
    let mut errors = vec![
        (
            "acquire a permit of \"p\"".to_owned(),
            locker.try_permit("p", 1).await.unwrap_err().to_string(),
        ),
        ("acquire \"r\"".to_owned(), locker.acquire_fenced("r").await.unwrap_err().to_string()),
        ("acquire \"w\"".to_owned(), locker.acquire_shared("w").await.unwrap_err().to_string()),
    ];
    cluster.freeze(0);
    for (subject, mut guard) in guards {
        let extended = guard.extend(10 * SECOND).await.unwrap_err().to_string();
        errors.push((format!("extend {subject}"), extended));
        let released = guard.release().await.unwrap_err().to_string();
        errors.push((format!("confirm the release of {subject}"), released));
    }
    for (action, error) in errors {
        assert!(
            error.starts_with(&format!("cannot {action}: ")) && !error.contains('#'),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_names_are_reported_without_their_suffixes() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).raw_lock_keys().connect().await.unwrap();
    for len in [1_021, 2_000] {
        let name = "x".repeat(len);
        let too_long = |max| Some(OptionsError::ResourceTooLong { len, max }.into());
        assert_eq!(locker.permit(&name, 100).await.err(), too_long(1_020));
    }
    let name = "quorumlock:fence:x";
    for error in
        [locker.permit(name, 2).await.unwrap_err(), locker.acquire_shared(name).await.unwrap_err()]
    {
        assert!(error.to_string().contains(&format!("{name:?}")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn holder_shows_when_it_first_requested_the_lock() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    let first = locker.acquire("a").await.unwrap();
    let (second, ()) = tokio::join!(locker.acquire("a"), async {
        sleep(SECOND * 5 / 2).await;
        drop(first);
    });
    sleep(30 * SECOND).await;
    let age = async || {
        let listed = locker.holders().await.unwrap().remove(0).1;
        let ages = [listed, locker.holder("a").await.unwrap().unwrap()];
        ages.map(|holder| holder.requested_ago().map(|age| age.as_secs()))
    };
    assert_eq!(age().await, [Some(32); 2]);
    let _ticket = second.unwrap().detach(60 * SECOND).await.unwrap();
    assert_eq!(age().await, [None; 2]);
}

#[tokio::test(start_paused = true)]
async fn error_names_this_client_only_while_it_holds_the_lock() {
    let (cluster, a) = one_client(3).await;
    let b = connect(&cluster).await;
    let brief = a.with_options(LockOptions::new().without_renewal());
    let expired = brief.acquire("x").await.unwrap();
    let message = async |locker: &Locker| locker.try_acquire("x").await.unwrap_err().to_string();
    assert!(message(&a).await.starts_with("cannot acquire \"x\": held by this client"));
    assert!(message(&b).await.contains("another owner"));

    let other = b.acquire("x").await.unwrap();
    assert!(message(&a).await.contains("another owner"));
    drop(other);
    let _current = a.acquire("x").await.unwrap();
    drop(expired);
    assert!(a.acquire("x").await.unwrap_err().to_string().contains("this client"));
}

#[tokio::test(start_paused = true)]
async fn debug_output_of_errors_is_their_message() {
    #[track_caller]
    fn check(error: impl Debug + Display) {
        assert_eq!(format!("{error:?}"), error.to_string());
    }
    let locker = Locker::open("memory://").await.unwrap();
    let mut guard = locker.acquire("r").await.unwrap();
    check(locker.try_acquire("r").await.unwrap_err());
    check(locker.run("r", succeed).await.unwrap_err());
    check(locker.once("", HOUR, report_token).await.unwrap_err());
    check(locker.campaign("").unwrap_err());
    check(locker.pause_job("unknown").await.unwrap_err());
    check(Locker::open("memory://name").await.unwrap_err());
    check("text".parse::<quorumlock::Ticket>().unwrap_err());
    locker.shutdown().await;
    check(guard.extend(SECOND).await.unwrap_err());
    check(guard.release().await.unwrap_err());
    // The job's error need not implement `Display`.
    assert_eq!(format!("{:?}", OnceError::<(), _>::Body([7])), "the job failed: [7]");
}

#[tokio::test(start_paused = true)]
async fn lock_that_expires_during_acquisition_names_the_limit() {
    let cluster = new_cluster(3);
    let (process, locker) =
        process_with(&cluster, new_fleet().wait_timeout(MS(0)).node_timeout(MS(120))).await;
    set_round_trip(&cluster, &process, 100);
    let limited = |max_hold| locker.with_options(LockOptions::new().max_hold(max_hold));

    let message = limited(MS(50)).acquire("r").await.unwrap_err().to_string();
    assert!(message.ends_with("raise max_hold") && !message.contains("TTL"), "{message}");

    let unrenewed = LockOptions::new().ttl(MS(280)).without_renewal().max_hold(SECS(60));
    let unrenewed = locker.with_options(unrenewed);
    let message = unrenewed.acquire_all(["a", "b", "c"]).await.unwrap_err().to_string();
    assert!(message.ends_with("raise the TTL and max_ttl"), "{message}");
}
