//! Stores raw results as JSON Lines, with one line per run of a scenario.

use std::{fs, path::Path};

use serde::{Deserialize, Serialize};

use crate::{dataset::Figure, error::Failure, machine, plan::Plan};

pub const FILE: &str = "benchmarks.jsonl";

/// The results of one scenario and the conditions under which it ran.
#[derive(Deserialize, Serialize)]
pub struct Run {
    pub scenario: String,
    pub environment: String,
    pub seconds: f64,
    /// The number of measurements that were kept despite background load.
    pub disturbed: usize,
    pub figures: Vec<Figure>,
}

/// Describes the machine, the commit and the versions.
pub fn environment(plan: Plan) -> String {
    let caveat = if cfg!(debug_assertions) {
        " **Debug build, indicative only.**"
    } else {
        plan.pick("", " **Shortened run, indicative only.**")
    };
    format!("{}. Versions: {}.{caveat}", machine::describe(), machine::versions().join("; "))
}

pub fn load(directory: &Path) -> Result<Vec<Run>, Failure> {
    let path = directory.join(FILE);
    let read = || -> Result<Vec<Run>, Failure> {
        fs::read_to_string(&path)?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    };
    read().map_err(|error| format!("cannot read {}: {error}", path.display()).into())
}

pub fn save(runs: &[Run], directory: &Path) -> Result<(), Failure> {
    let path = directory.join(FILE);
    let lines: Vec<String> = runs.iter().map(serde_json::to_string).collect::<Result<_, _>>()?;
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(&path, lines.join("\n") + "\n"))
        .map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}
