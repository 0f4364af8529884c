//! Counts the round trips of each call, by timing it on a network that is far slower than the machine.

use std::{
    pin::Pin,
    time::{Duration, Instant},
};

use quorumlock::RunError;

use crate::{
    dataset::{Dataset, Metric, OURS},
    delay::Network,
    error::Failure,
    locker::{self, AnyLocker, Kind, TTL},
    plan::{Plan, runtime},
    shared,
};

pub const NAME: &str = "round-trips";
pub const ROUND_TRIPS: Metric = Metric::new("round trips", "");

const ROUND_TRIP_MS: u64 = 40;
const COLD_START: &str = "Connecting, and the first pair";
const PAIR: &str = "A pair";

pub fn run(plan: Plan, data: &mut Dataset) {
    let network = Network::start(&[ROUND_TRIP_MS]);
    runtime().block_on(async {
        for round in 0..plan.pick(5, 1) {
            pairs(data, &network.urls()).await.expect("pairs");
            recipes(data, &network.urls(), round).await.expect("recipes");
        }
    });
}

async fn count<T>(
    data: &mut Dataset,
    row: &str,
    subject: &str,
    call: Pin<Box<impl Future<Output = T>>>,
) -> T {
    let started = Instant::now();
    let output = call.await;
    let round_trips = started.elapsed().div_duration_f64(Duration::from_millis(ROUND_TRIP_MS));
    data.add(NAME, row, ROUND_TRIPS, subject, round_trips.floor());
    output
}

async fn pairs(data: &mut Dataset, urls: &[String]) -> Result<(), Failure> {
    for kind in [Kind::Ours, Kind::Rslock] {
        let cold_start = async || {
            let locker = AnyLocker::connect(kind, urls, TTL).await?;
            locker.pair("first").await?;
            Ok::<_, Failure>(locker)
        };
        // A server's very first client does additional work.
        cold_start().await?.shutdown().await;

        let locker = count(data, COLD_START, kind.name(), Box::pin(cold_start())).await?;
        count(data, PAIR, kind.name(), Box::pin(locker.pair("second"))).await?;
        locker.shutdown().await;
    }
    Ok(())
}

async fn recipes(data: &mut Dataset, urls: &[String], round: usize) -> Result<(), Failure> {
    let locker = locker::open(Kind::Ours, urls, TTL).await?;
    let names = (0..10).map(|number| format!("set-{number}"));
    let job = format!("job-{round}");
    let reader = shared::acquire(&locker, "shared");
    let once = locker.once(&job, TTL, async |_| Ok::<_, RunError>(()));

    count(data, "`acquire`", OURS, Box::pin(locker.acquire("plain"))).await?.release().await?;
    count(data, "`acquire_all`, ten locks", OURS, Box::pin(locker.acquire_all(names)))
        .await?
        .release()
        .await?;
    count(data, "`permit`", OURS, Box::pin(locker.permit("pool", 5))).await?.release().await?;
    count(data, "`acquire_shared`", OURS, Box::pin(reader)).await?.release().await?;
    let _outcome = count(data, "`once`, including the release", OURS, Box::pin(once)).await?;
    locker.shutdown().await;
    Ok(())
}
