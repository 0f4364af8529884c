//! Detects background load during measurements.
//!
//! Load on a shared machine changes within seconds and can dominate the results. A lock-independent
//! speed probe runs before and after each measurement, which is repeated if either probe is slow.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

/// The duration of one probe.
const PROBE_DURATION: Duration = Duration::from_millis(40);
/// A probe below this fraction of the usual speed indicates load. Normal variation is about 10%.
const SLOW: f64 = 0.87;
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub struct Gauge {
    /// The round trips per second of each probe.
    seen: Vec<f64>,
    /// The remaining time budget for waiting and repeating. If it is always zero, probing is
    /// disabled.
    pub patience: Duration,
    /// The number of repeated measurements.
    repeated: usize,
    /// The number of measurements accepted under load because the budget ran out.
    pub disturbed: usize,
}

impl Gauge {
    /// Returns a summary for the report.
    pub fn text(&self) -> String {
        if self.seen.is_empty() {
            return "background load was not monitored".to_owned();
        }
        let Self { repeated, disturbed, .. } = self;
        format!(
            "{repeated} measurements were repeated because of background load, and {disturbed} were kept despite it"
        )
    }

    /// Runs `measure`, repeating it after background load while the budget lasts.
    pub fn undisturbed<T>(&mut self, mut measure: impl FnMut() -> T) -> T {
        if self.seen.is_empty() && self.patience.is_zero() {
            return measure();
        }
        loop {
            let was_quiet = self.wait();
            let started = Instant::now();
            let measured = measure();
            if was_quiet && self.is_quiet() {
                return measured;
            }
            if self.patience.is_zero() {
                self.disturbed += 1;
                return measured;
            }
            self.repeated += 1;
            self.patience = self.patience.saturating_sub(started.elapsed());
        }
    }

    /// Waits for the machine to be idle. Returns `false` if the budget runs out.
    fn wait(&mut self) -> bool {
        while !self.is_quiet() {
            if self.patience.is_zero() {
                return false;
            }
            thread::sleep(PAUSE);
            self.patience = self.patience.saturating_sub(PAUSE + PROBE_DURATION);
        }
        true
    }

    fn is_quiet(&mut self) -> bool {
        let now = round_trips_a_second();
        let place = self.seen.partition_point(|before| *before < now);
        self.seen.insert(place, now);
        // The upper quartile reflects idle speed even if the machine is loaded half of the time.
        now >= SLOW * self.seen[self.seen.len() * 3 / 4]
    }
}

/// Measures one-byte loopback round trips with one thread pair per core, which approximates lock
/// traffic.
fn round_trips_a_second() -> f64 {
    let (started, pairs) = (Instant::now(), thread::available_parallelism().map_or(1, usize::from));
    let count: u32 = thread::scope(|scope| {
        let counts: Vec<_> = (0..pairs)
            .map(|_| {
                let (mut near, mut far) = connected();
                scope.spawn(move || {
                    let mut byte = [0];
                    while far.read_exact(&mut byte).is_ok() && far.write_all(&byte).is_ok() {}
                });
                scope.spawn(move || {
                    let mut count = 0;
                    while started.elapsed() < PROBE_DURATION {
                        near.write_all(&[0]).expect("sent");
                        near.read_exact(&mut [0]).expect("an echo");
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        counts.into_iter().map(|count| count.join().expect("a count")).sum()
    });
    f64::from(count) / started.elapsed().as_secs_f64()
}

fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let near = TcpStream::connect(listener.local_addr().expect("its address")).expect("connected");
    let (far, _) = listener.accept().expect("connected");
    for end in [&near, &far] {
        end.set_nodelay(true).expect("without delay");
    }
    (near, far)
}
