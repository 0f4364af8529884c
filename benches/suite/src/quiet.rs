//! Repeats a measurement during which other programs or the hypervisor used the CPU.

use std::{
    collections::HashMap,
    fs,
    iter::successors,
    process, thread,
    time::{Duration, Instant},
};

/// The unit of the CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// The background load that a measurement tolerates, as a fraction of one core.
const TOLERANCE: f64 = 0.05;
const ATTEMPTS: usize = 4;
const PAUSE: Duration = Duration::from_millis(500);
/// The parent of all kernel threads, which also do this program's networking.
const KTHREADD: u32 = 2;

#[derive(Debug, Default)]
pub struct Gauge {
    /// If `false`, each measurement runs once.
    pub is_enabled: bool,
    repeated: usize,
    /// The number of measurements that had background load in every attempt.
    pub disturbed: usize,
}

impl Gauge {
    pub fn text(&self) -> String {
        let Self { is_enabled, repeated, disturbed } = self;
        if !is_enabled {
            return "background load was not monitored".to_owned();
        }
        format!(
            "background load caused {repeated} repetitions, and {disturbed} measurements were kept despite it"
        )
    }

    pub fn undisturbed<T>(&mut self, mut measure: impl FnMut() -> T) -> T {
        let mut attempts = 1;
        loop {
            let started = Instant::now();
            let before = background_time();
            let measured = measure();
            let allowed = started.elapsed().mul_f64(TOLERANCE) + TICK;
            if !self.is_enabled || background_time().saturating_sub(before) <= allowed {
                return measured;
            }
            if attempts == ATTEMPTS {
                self.disturbed += 1;
                return measured;
            }
            attempts += 1;
            self.repeated += 1;
            thread::sleep(PAUSE);
        }
    }
}

struct Process {
    parent: u32,
    /// The CPU time of the process and of the children that it has reaped.
    ticks: u32,
}

/// Returns the CPU time that the hypervisor has taken, plus that of all processes except this one,
/// its descendants and the kernel's threads.
fn background_time() -> Duration {
    let processes = processes();
    let is_foreign = |pid: u32| {
        let mut ancestors = successors(Some(pid), |pid| Some(processes.get(pid)?.parent));
        !ancestors.any(|pid| pid == process::id() || pid == KTHREADD)
    };
    let foreign = processes.iter().filter(|(pid, _)| is_foreign(**pid));
    foreign.map(|(_, process)| TICK * process.ticks).sum::<Duration>() + TICK * stolen_ticks()
}

fn processes() -> HashMap<u32, Process> {
    let read = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The fields after the program's name, of which the first is its state.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = fields.get(11..15)?.iter().filter_map(|field| field.parse::<u32>().ok()).sum();
        Some((pid, Process { parent: fields[1].parse().ok()?, ticks }))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

fn stolen_ticks() -> u32 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.split_whitespace().nth(8).and_then(|steal| steal.parse().ok()).unwrap_or(0)
}
