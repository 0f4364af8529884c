//! Runs work under a lock on five servers, then kills two of them and locks again.
//!
//! Run with `cargo run --example quickstart`. To use existing servers, append
//! `-- --nodes redis://a,redis://b,redis://c`. Those servers are never killed.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the example prints its progress")]
use std::{error::Error, process::ExitCode};

use quorumlock::{ConnectError, FencedGuard, Locker, RunError};

#[path = "../support/masters.rs"]
mod masters;
use masters::Masters;

#[tokio::main]
async fn main() -> ExitCode {
    if let Err(error) = run().await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let mut masters = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Masters::start(5)?,
        ["--nodes", urls] => Masters::given(urls.split(',').map(str::to_owned).collect()),
        _ => return Err("usage: quickstart [--nodes redis://a,redis://b,redis://c]".into()),
    };
    println!("Servers: {}", masters.description());
    tokio::select! {
        shown = show(&mut masters) => shown,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

async fn show(masters: &mut Masters) -> Result<(), Box<dyn Error>> {
    // The two clients stand for two replicas of a service.
    let locker_a = connect(masters).await?;
    let locker_b = connect(masters).await?;

    println!("\n1. Client A acquires \"orders:42\" as soon as a majority of the servers grant it.");
    // `run` releases the lock when the closure returns, and cancels the closure if the lock is lost.
    locker_a
        .run("orders:42", async |guard| -> Result<(), Box<dyn Error>> {
            print(guard);

            println!("\n2. Client B tries to acquire the same lock.");
            match locker_b.try_acquire("orders:42").await {
                Ok(_) => return Err("both clients acquired the lock".into()),
                Err(error) => println!("   Refused, as expected: {error}"),
            }
            Ok(())
        })
        .await?;

    println!("\n3. Client A has released the lock, and client B acquires it.");
    locker_b.run("orders:42", work).await?;

    if masters.kill_minority() {
        println!(
            "\n4. Two servers are killed. Client A acquires \"orders:43\" on the other three."
        );
        locker_a.run("orders:43", work).await?;

        println!("\n5. Client A reports the state of each server.");
        for status in locker_a.nodes() {
            println!("   {}: {}", status.node, status.state);
        }
    }

    let (a, b) = tokio::join!(locker_a.shutdown(), locker_b.shutdown());
    println!("\nBoth clients have shut down.");
    if !a.unanswered.is_empty() || !b.unanswered.is_empty() {
        println!("Any locks left on unreachable servers expire with their TTL.");
    }
    Ok(())
}

async fn connect(masters: &Masters) -> Result<Locker, ConnectError> {
    // This skips the 10 s quarantine of new servers. Never use it in production.
    let builder = Locker::builder().new_fleet();
    match masters.simulated() {
        None => builder.nodes(masters.urls()).connect().await,
        Some(cluster) => builder.sim(cluster).connect().await,
    }
}

#[allow(clippy::unused_async, reason = "stands for work that awaits")]
async fn work(guard: &FencedGuard) -> Result<(), RunError> {
    print(guard);
    Ok(())
}

fn print(guard: &FencedGuard) {
    println!("   Acquired: valid for {:.1?}, fencing token {}", guard.remaining(), guard.token());
    for report in &guard.nodes() {
        println!("   {report}");
    }
}
