//! Readers, beside every other kind of holder of the same name.

use std::{cell::Cell, future::pending, pin::pin};

use futures::future::{join, join_all, try_join_all};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{
    AcquireError, DetachError, DowngradeFailure, FencedGuard, FencingToken, Holder, LockGuard,
    LockOptions, Locker, Once, OnceError, OptionsError, RunError, SharedGuard,
    conformance::{
        context::{
            Context, HOUR, LIMIT, POLL, SECOND, TTL, assert_acquirable, assert_contended,
            assert_waits, eventually, renewed,
        },
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    readers_share_the_plain_name,
    reader_excludes_every_kind_of_writer,
    every_kind_of_writer_excludes_readers,
    waiting_writer_precedes_later_readers,
    writer_gets_its_turn_among_overlapping_readers,
    writer_that_stops_waiting_lets_readers_in,
    release_of_a_writer_admits_all_waiting_readers,
    unrenewed_reader_expires_alone,
    reader_that_leaves_takes_its_ttl_along,
    token_of_a_reader_is_between_those_of_the_writers,
    downgrade_admits_waiting_readers_but_no_writer,
    downgraded_reader_renews_and_precedes_a_waiting_writer,
    freed_or_revoked_writer_cannot_become_a_reader,
    each_reader_is_listed,
    force_release_frees_only_one_reader,
    revoke_stops_only_one_reader,
    revoked_reader_blocks_writers_until_its_expiry,
    reader_cannot_be_detached,
    job_waits_for_readers_and_is_never_reported_as_running,
    nested_reader_enters_or_fails_at_once,
    shutdown_releases_every_reader,
];

const LOCK: &str = "lock";

type Waiter = JoinHandle<Result<LockGuard, AcquireError>>;

async fn read(locker: &Locker) -> LockGuard {
    locker.acquire_shared(LOCK).await.unwrap()
}

async fn read_as(locker: &Locker, identity: &str) -> LockGuard {
    read(&locker.with_identity(identity)).await
}

/// Returns a reader that stops renewing, as if its process had crashed.
async fn read_unrenewed(locker: &Locker, ttls: u32) -> LockGuard {
    let options = LockOptions::new().without_renewal().ttl(ttls * TTL);
    read_as(&locker.with_options(options), "unrenewed").await
}

async fn token_of_a_reader(locker: &Locker) -> FencingToken {
    let body = async |guard: &SharedGuard| Ok::<_, RunError>(guard.token());
    locker.run_shared(LOCK, body).await.unwrap()
}

fn impatient(locker: &Locker) -> Locker {
    locker.with_options(LockOptions::new().wait_timeout(SECOND))
}

/// The waiter has its own task, so that it keeps its place while the case awaits something else.
fn spawn_reader(locker: &Locker) -> Waiter {
    let locker = locker.clone();
    tokio::spawn(async move { locker.acquire_shared(LOCK).await })
}

fn spawn_writer(locker: &Locker) -> Waiter {
    let locker = locker.clone();
    tokio::spawn(async move { locker.acquire(LOCK).await })
}

async fn admits_a_reader(locker: &Locker) -> bool {
    match locker.try_acquire_shared(LOCK).await {
        Ok(guard) => {
            guard.release().await.unwrap();
            true
        }
        Err(error) => {
            assert!(error.is_contended(), "{error}");
            false
        }
    }
}

/// Returns a writer that waits for the current readers, once it keeps new ones out.
async fn waiting_writer(locker: &Locker) -> Waiter {
    let mut writer = spawn_writer(locker);
    assert_waits(&mut writer).await;
    eventually("a refused reader", async || !admits_a_reader(locker).await).await;
    writer
}

/// Returns the holders, sorted by identity.
async fn holders(locker: &Locker) -> Vec<Holder> {
    let listed = locker.holders_of([LOCK]).await.unwrap();
    let mut holders: Vec<_> = listed.into_iter().map(|(_, holder)| holder).collect();
    holders.sort_by(|a, b| a.identity().cmp(b.identity()));
    holders
}

async fn identities(locker: &Locker) -> Vec<String> {
    holders(locker).await.iter().map(|holder| holder.identity().to_owned()).collect()
}

async fn holder_named(locker: &Locker, identity: &str) -> Holder {
    let mut holders = holders(locker).await.into_iter();
    holders.find(|holder| holder.identity() == identity).expect("a listed reader")
}

async fn readers_share_the_plain_name(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let first = read(&a).await;
    let second = a.try_acquire_shared(LOCK).await.unwrap();
    let body = async |guard: &SharedGuard| {
        assert_eq!(guard.fencing_token(), None);
        Ok::<_, RunError>(guard.resource().to_owned())
    };
    assert_eq!(b.run_shared(LOCK, body).await.unwrap(), LOCK);
    assert_eq!([first.resource(), second.resource()], [LOCK; 2]);

    first.release().await.unwrap();
    assert_contended(&b, LOCK).await;
    second.release().await.unwrap();
    assert_acquirable(&b, LOCK).await;
}

async fn reader_excludes_every_kind_of_writer(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let reader = read(&a).await;
    let body = async |_: &FencedGuard| Ok::<(), RunError>(());

    assert_contended(&a, LOCK).await;
    assert_contended(&b, LOCK).await;
    assert_eq!(b.try_run(LOCK, body).await, Ok(None));
    assert!(b.try_acquire_all([LOCK, "other"]).await.unwrap_err().is_contended());

    let is_read = Cell::new(true);
    let assert_alone = || assert!(!is_read.get(), "a writer entered beside a reader");
    let mut writers = pin!(async {
        let run = b.run(LOCK, async |_| {
            assert_alone();
            Ok::<(), RunError>(())
        });
        tokio::join!(
            async { run.await.unwrap() },
            async { b.acquire(LOCK).await.map(|_| assert_alone()).unwrap() },
            async { b.acquire_all([LOCK, "other"]).await.map(|_| assert_alone()).unwrap() },
            async { b.lead_with(LOCK, async |_| assert_alone()).await.unwrap() },
        )
    });
    assert_waits(&mut writers).await;
    is_read.set(false);
    join(reader.release(), writers).await.0.unwrap();
}

async fn every_kind_of_writer_excludes_readers(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let assert_refused = async || assert!(!admits_a_reader(&b).await, "a reader entered");

    let guard = a.try_acquire(LOCK).await.unwrap();
    assert_refused().await;
    assert!(impatient(&b).acquire_shared(LOCK).await.unwrap_err().is_contended());
    guard.release().await.unwrap();

    let guard = a.acquire(LOCK).await.unwrap();
    assert_refused().await;
    let ticket = guard.detach(HOUR).await.unwrap();
    assert_refused().await;
    a.resume(&ticket).await.unwrap().release().await.unwrap();

    let all = a.acquire_all([LOCK, "other"]).await.unwrap();
    assert_refused().await;
    all.release().await.unwrap();

    let body = async |_: &FencedGuard| {
        assert_refused().await;
        Ok::<(), RunError>(())
    };
    a.run(LOCK, body).await.unwrap();
    a.lead_with(LOCK, async |_| assert_refused().await).await.unwrap();
    read(&b).await.release().await.unwrap();
}

async fn waiting_writer_precedes_later_readers(cx: &Context) {
    let (a, b) = cx.pair().await;
    let listed = [read(&a).await, read(&a).await];
    let writer = waiting_writer(&b).await;
    let mut late_reader = spawn_reader(&a);

    // The writer keeps out only new readers, however long it waits.
    sleep(TTL).await;
    join_all(listed.iter().map(renewed)).await;
    assert!(!admits_a_reader(&a).await, "a try passed the writer");
    assert!(!writer.is_finished() && !late_reader.is_finished());

    try_join_all(listed.map(LockGuard::release)).await.unwrap();
    let writer = writer.await.unwrap().unwrap();
    assert_waits(&mut late_reader).await;
    writer.release().await.unwrap();
    late_reader.await.unwrap().unwrap().release().await.unwrap();
}

async fn writer_gets_its_turn_among_overlapping_readers(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let mut current = read(&a).await;
    let writer = spawn_writer(&b);

    // Each reader leaves only after its successor has entered, so the lock is never free by chance.
    eventually("a refused reader", async || {
        let Ok(next) = a.try_acquire_shared(LOCK).await else { return true };
        std::mem::replace(&mut current, next).release().await.unwrap();
        sleep(5 * POLL).await;
        false
    })
    .await;
    assert!(!writer.is_finished(), "{:?}", writer.await);
    current.release().await.unwrap();
    writer.await.unwrap().unwrap().release().await.unwrap();
}

async fn writer_that_stops_waiting_lets_readers_in(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let _listed = read(&a).await;

    let writer = waiting_writer(&b).await;
    let mut late_reader = spawn_reader(&a);
    assert_waits(&mut late_reader).await;
    writer.abort();
    let _late_reader = late_reader.await.unwrap().unwrap();

    assert!(impatient(&b).acquire(LOCK).await.unwrap_err().is_contended());
    eventually("a reader after the writer's timeout", async || admits_a_reader(&a).await).await;
}

async fn release_of_a_writer_admits_all_waiting_readers(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let writer = a.acquire(LOCK).await.unwrap();
    let mut readers = pin!(try_join_all([&a, &b].repeat(3).into_iter().map(spawn_reader)));
    assert_waits(&mut readers).await;

    writer.release().await.unwrap();
    let readers: Vec<_> = readers.await.unwrap().into_iter().map(Result::unwrap).collect();
    assert_eq!(holders(&a).await.len(), readers.len());
}

async fn unrenewed_reader_expires_alone(cx: &Context) {
    let (a, b) = cx.pair().await;
    let unrenewed = read_unrenewed(&a, 1).await;
    let renewing = read_as(&b, "renewing").await;

    eventually("the expiry of one reader", async || identities(&b).await == ["renewing"]).await;
    assert!(unrenewed.is_lost());
    renewed(&renewing).await;
    assert_contended(&a, LOCK).await;
    renewing.release().await.unwrap();
    assert_acquirable(&a, LOCK).await;
}

async fn reader_that_leaves_takes_its_ttl_along(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let long = read(&a).await;
    let short = read_unrenewed(&b, 1).await;
    long.release().await.unwrap();

    let holders = holders(&a).await;
    assert!(holders.iter().all(|holder| holder.remaining() < 2 * TTL), "{holders:?}");
    let _writer = a.acquire(LOCK).await.unwrap();
    assert!(short.is_lost(), "a writer entered beside a reader");
}

async fn token_of_a_reader_is_between_those_of_the_writers(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let mut earlier = token_of_a_reader(&b).await;
    for downgrades in [false, true, false] {
        let writer = a.acquire_fenced(LOCK).await.unwrap();
        let token_of_writer = writer.token();
        assert!(earlier < token_of_writer, "writer {token_of_writer} followed reader {earlier}");

        // The first reader finds the lock free, or held by the former writer. The others join it.
        let downgraded = if downgrades {
            Some(a.downgrade(writer).await.unwrap())
        } else {
            writer.release().await.unwrap();
            None
        };
        let with_others = async |first: &SharedGuard| {
            let (second, third) = join(token_of_a_reader(&a), token_of_a_reader(&a)).await;
            Ok::<_, RunError>([first.token(), second, third])
        };
        for token in b.run_shared(LOCK, with_others).await.unwrap() {
            assert!(token_of_writer < token, "reader {token} followed writer {token_of_writer}");
            earlier = earlier.max(token);
        }
        drop(downgraded);
    }
    assert!(earlier < b.acquire_fenced(LOCK).await.unwrap().token());
}

async fn downgrade_admits_waiting_readers_but_no_writer(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    for is_resumed in [false, true] {
        let mut writer = a.acquire_fenced(LOCK).await.unwrap();
        if is_resumed {
            writer = a.resume(&writer.detach(HOUR).await.unwrap()).await.unwrap();
        }
        let cancellation = writer.cancellation_token();
        let mut waiting = pin!(try_join_all([&a, &b].map(spawn_reader)));
        assert_waits(&mut waiting).await;

        let reader = a.downgrade(writer).await.unwrap();
        assert!(cancellation.is_cancelled() && !reader.cancellation_token().is_cancelled());
        assert_eq!((reader.resource(), reader.fencing_token()), (LOCK, None));
        for other in waiting.await.unwrap() {
            other.unwrap().release().await.unwrap();
        }

        assert!(b.holder(LOCK).await.unwrap().unwrap().is_reader());
        assert_contended(&b, LOCK).await;
        reader.release().await.unwrap();
    }
    assert_acquirable(&b, LOCK).await;
}

async fn downgraded_reader_renews_and_precedes_a_waiting_writer(cx: &Context) {
    let (a, b) = cx.pair().await;
    let writer = a.acquire_fenced(LOCK).await.unwrap();
    let mut next = spawn_writer(&b);
    assert_waits(&mut next).await;

    let reader = a.downgrade(writer).await.unwrap();
    assert!(timeout(TTL + SECOND, &mut next).await.is_err(), "the writer did not wait");
    reader.release().await.unwrap();
    next.await.unwrap().unwrap().release().await.unwrap();
}

async fn freed_or_revoked_writer_cannot_become_a_reader(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    for name in ["freed", "revoked"] {
        let writer = a.acquire_fenced(name).await.unwrap();
        // Leaves time for the votes of all nodes.
        assert_waits(b.acquire(name)).await;
        let holder = b.holder(name).await.unwrap().unwrap();
        if name == "freed" {
            b.force_release(name, &holder).await.unwrap();
        } else {
            b.revoke(name, &holder).await.unwrap();
        }

        let error = a.downgrade(writer).await.unwrap_err();
        assert_eq!(error.cause, DowngradeFailure::Lost, "{name}");
        assert!(error.guard.is_lost(), "{name}");
    }
}

async fn each_reader_is_listed(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let _writer = a.acquire("written").await.unwrap();
    let first = read_as(&a, "first").await;
    let _others = [read_as(&a, "second").await, read_as(&b, "third").await];

    assert_eq!(identities(&b).await, ["first", "second", "third"]);
    let listed = holders(&b).await;
    assert!(listed.iter().all(Holder::is_reader), "{listed:?}");
    assert!(!listed[0].is_same_acquisition(&listed[1]));
    let one = b.holder(LOCK).await.unwrap().unwrap();
    assert!(one.is_reader() && listed.iter().any(|reader| reader.is_same_acquisition(&one)));

    first.release().await.unwrap();
    let all = b.holders().await.unwrap();
    let modes: Vec<_> = all.iter().map(|(name, holder)| (&**name, holder.is_reader())).collect();
    assert_eq!(modes, [(LOCK, true), (LOCK, true), ("written", false)]);
}

async fn force_release_frees_only_one_reader(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let mut freed = read_as(&a, "freed").await;
    let mut spared = read_as(&a, "spared").await;
    let mut writer = waiting_writer(&b).await;

    assert!(b.force_release(LOCK, &holder_named(&b, "freed").await).await.unwrap().done() > 0);
    assert_eq!(identities(&b).await, ["spared"]);
    assert!(freed.extend(TTL).await.unwrap_err().is_lost());
    spared.extend(LIMIT).await.unwrap();
    assert_waits(&mut writer).await;

    b.force_release(LOCK, &holder_named(&b, "spared").await).await.unwrap();
    let _writer = writer.await.unwrap().unwrap();
    assert!(spared.release().await.unwrap_err().is_lost());
}

async fn revoke_stops_only_one_reader(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let mut revoked = read_as(&a, "revoked").await;
    let mut spared = read_as(&a, "spared").await;

    let holder = holder_named(&b, "revoked").await;
    for _ in 0..2 {
        assert!(b.revoke(LOCK, &holder).await.unwrap().done() > 0);
    }
    assert_eq!(identities(&b).await, ["revoked lock", "spared"]);
    assert!(revoked.extend(TTL).await.unwrap_err().is_lost());
    spared.extend(LIMIT).await.unwrap();
    spared.release().await.unwrap();
}

async fn revoked_reader_blocks_writers_until_its_expiry(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    // Without renewals, the reader never detects the revocation.
    let revoked = read_unrenewed(&a, 2).await;
    let other = read(&a).await;
    let writer = spawn_writer(&b);

    assert!(b.revoke(LOCK, &holder_named(&b, "unrenewed").await).await.unwrap().done() > 0);
    other.release().await.unwrap();
    let _writer = writer.await.unwrap().unwrap();
    assert!(revoked.is_lost(), "a writer entered beside a reader");
}

async fn reader_cannot_be_detached(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let refusal = Err(DetachError::Options(OptionsError::ReaderNotDetachable));
    assert_eq!(read(&a).await.detach(HOUR).await, refusal);

    let downgraded = a.downgrade(a.acquire_fenced(LOCK).await.unwrap()).await.unwrap();
    assert_eq!(downgraded.detach(HOUR).await, refusal);
    assert_acquirable(&b, LOCK).await;
}

async fn job_waits_for_readers_and_is_never_reported_as_running(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let job = async |_: &mut LockGuard| Ok::<u32, ()>(7);
    let reader = read(&a).await;

    let brief = impatient(&b);
    for result in [brief.once(LOCK, HOUR, job).await, brief.once_per(LOCK, HOUR, job).await] {
        let is_contended = matches!(&result, Err(OnceError::Acquire(e)) if e.is_contended());
        assert!(is_contended, "{result:?}");
    }

    let mut once = pin!(b.once(LOCK, HOUR, job));
    assert_waits(&mut once).await;
    reader.release().await.unwrap();
    assert_eq!(once.await, Ok(Once::Ran(7)));

    // A completed job need not wait.
    let _reader = read(&a).await;
    assert_eq!(b.once(LOCK, HOUR, job).await, Ok(Once::AlreadyRan));
}

async fn nested_reader_enters_or_fails_at_once(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    // A call that waited would take the whole wait timeout.
    let at_once = LIMIT / 3;

    let body = async |_: &SharedGuard| {
        read(&a).await.release().await.unwrap();
        let upgrade = timeout(at_once, a.acquire(LOCK)).await.expect("a nested writer waited");
        assert!(upgrade.unwrap_err().to_string().contains("cannot become a writer"));

        let writer = waiting_writer(&b).await;
        let nested = timeout(at_once, a.acquire_shared(LOCK)).await;
        if let Err(error) = nested.expect("a nested reader waited") {
            assert!(error.is_contended(), "{error}");
        }
        Ok::<_, RunError>(writer)
    };
    let writer = a.run_shared(LOCK, body).await.unwrap();
    writer.await.unwrap().unwrap().release().await.unwrap();
}

async fn shutdown_releases_every_reader(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let readers = [read(&a).await, read(&a).await];
    let spared = read_as(&b, "spared").await;

    let has_started = Cell::new(false);
    let work = a.run_shared(LOCK, async |_| {
        has_started.set(true);
        pending::<Result<(), RunError>>().await
    });
    let shutdown = async {
        eventually("the third reader", async || has_started.get()).await;
        a.shutdown().await
    };
    let (result, drained) = join(work, shutdown).await;
    assert_eq!(result, Err(RunError::Lost));
    assert_eq!(drained.unanswered, []);
    assert!(readers.iter().all(LockGuard::is_lost));

    assert_eq!(identities(&b).await, ["spared"]);
    spared.release().await.unwrap();
    assert_acquirable(&b, LOCK).await;
}
