//! Microbenchmarks of single operations on dedicated servers. Run them with `cargo bench
//! --manifest-path benches/suite/Cargo.toml`.
//!
//! Use these to evaluate a change: `criterion` compares each run with the previous one. Use
//! `benches/run` to compare with other libraries.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use quorumlock::{LockOptions, Locker, NodeState};
use test_support::{Fleet, eventually};
use tokio::runtime::Runtime;

/// The fleet sizes to measure.
const MASTERS: [usize; 3] = [1, 3, 5];

fn connect(runtime: &Runtime, fleet: &Fleet) -> Locker {
    let builder = Locker::builder().urls(&fleet.urls().join(",")).new_fleet();
    let locker = runtime.block_on(builder.connect()).expect("connected");
    let all_vote = || locker.nodes().iter().all(|node| node.state == NodeState::Voting);
    eventually("all nodes to vote", Duration::from_secs(10), all_vote);
    locker
}

fn operations(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    for masters in MASTERS {
        let fleet = Fleet::start(masters);
        let locker = &connect(&runtime, &fleet);
        let mut group = criterion.benchmark_group(format!("masters: {masters}"));
        group.bench_function("acquire and release", |bencher| {
            bencher.to_async(&runtime).iter(|| async {
                let guard = locker.try_acquire("pair").await.expect("free");
                guard.release().await.expect("released");
            });
        });
        group.bench_function("acquire_fenced and release", |bencher| {
            bencher.to_async(&runtime).iter(|| async {
                let guard = locker.try_acquire_fenced("fenced pair").await.expect("free");
                black_box(guard.token());
                guard.release().await.expect("released");
            });
        });
        group.bench_function("acquire alone", |bencher| {
            bencher.to_async(&runtime).iter_custom(|times| async move {
                let mut took = Duration::ZERO;
                for _ in 0..times {
                    let started = Instant::now();
                    let guard = locker.try_acquire("alone").await.expect("free");
                    took += started.elapsed();
                    guard.release().await.expect("released");
                }
                took
            });
        });
        group.bench_function("extend", |bencher| {
            bencher.to_async(&runtime).iter_custom(|times| async move {
                let mut guard = locker.try_acquire("extended").await.expect("free");
                let started = Instant::now();
                for _ in 0..times {
                    guard.extend(Duration::from_secs(30)).await.expect("still ours");
                }
                let took = started.elapsed();
                guard.release().await.expect("released");
                took
            });
        });
        refused(&mut group, &runtime, locker);
        group.finish();
        runtime.block_on(locker.shutdown());
    }
}

type Group<'a> = criterion::BenchmarkGroup<'a, criterion::measurement::WallTime>;

/// Measures a failed attempt to acquire a held lock.
fn refused(group: &mut Group<'_>, runtime: &Runtime, locker: &Locker) {
    let ttl = LockOptions::new().ttl(Duration::from_secs(30));
    let held = runtime.block_on(locker.with_options(ttl).acquire("held")).expect("free");
    group.bench_with_input(BenchmarkId::from_parameter("refused"), &locker, |bencher, locker| {
        bencher.to_async(runtime).iter(|| async {
            drop(locker.try_acquire("held").await.expect_err("it is held"));
        });
    });
    runtime.block_on(held.release()).expect("released");
}

criterion_group!(all, operations);
criterion_main!(all);
