//! The environment variables of a search.
//!
//! | Variable | Effect |
//! |---|---|
//! | `DEPLOYMENT=a,b` | Runs only these deployments |
//! | `CHAOS_SECONDS=n` | Starts dense schedules for this long on each deployment, and at least one. Without it, each runs one short and light schedule |
//! | `SEED=n` | Sets the first seed of the first deployment; random by default |
//! | `FAULT=a,b` | Draws only these faults, which every selected deployment must have |
//! | `CHAOS_RELEASED=file` | Runs one client with the worker that `released/build` prints |
//! | `CHAOS_OUT=dir` | Keeps the history and timeline of every schedule, not only of those that fail |
//! | `HISTORY=path` | Runs no servers, and checks a [saved](crate::saved) history or a directory of them |
//! | `CHAOS_RESULTS=1` | Continues after violations, and updates the [results](crate::results) in `docs` |

use std::{
    env,
    hash::{BuildHasher, RandomState},
    path::PathBuf,
    time::Duration,
};

use crate::deployments::{self, Kind};

const COMMAND: &str = "cargo test --all-features --test chaos";

pub(crate) struct Settings {
    pub(crate) deployments: Vec<Kind>,
    /// `None` selects the slice for CI.
    pub(crate) duration: Option<Duration>,
    pub(crate) seed: u64,
    pub(crate) faults: Vec<String>,
    pub(crate) released: Option<PathBuf>,
    pub(crate) out: Option<PathBuf>,
    pub(crate) history: Option<PathBuf>,
    pub(crate) writes_results: bool,
}

impl Settings {
    pub(crate) fn read() -> Result<Self, String> {
        let released = path("CHAOS_RELEASED");
        if let Some(path) = released.as_ref().filter(|path| !path.is_file()) {
            let path = path.display();
            return Err(format!(
                "CHAOS_RELEASED: {path} is not a file; run tests/chaos/released/build"
            ));
        }
        Ok(Self {
            deployments: select(&list("DEPLOYMENT"))?,
            duration: number("CHAOS_SECONDS")?.map(Duration::from_secs),
            seed: number("SEED")?.unwrap_or_else(|| RandomState::new().hash_one(0) % 1_000_000_000),
            faults: list("FAULT"),
            released,
            out: path("CHAOS_OUT"),
            history: path("HISTORY"),
            writes_results: number("CHAOS_RESULTS")?.is_some_and(|number| number != 0),
        })
    }

    /// Returns the command that runs only the schedule of this seed, with the same plan.
    pub(crate) fn repeat(&self, deployment: &str, seed: u64) -> String {
        let variables = [
            Some(("DEPLOYMENT", deployment.to_owned())),
            Some(("SEED", seed.to_string())),
            self.duration.map(|_| ("CHAOS_SECONDS", "0".to_owned())),
            (!self.faults.is_empty()).then(|| ("FAULT", self.faults.join(","))),
            self.released.as_ref().map(|path| ("CHAOS_RELEASED", path.display().to_string())),
        ];
        command(variables.into_iter().flatten())
    }
}

/// Returns the shell command that runs this test with these variables.
pub(crate) fn command(variables: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let words = variables.into_iter().map(|(name, value)| {
        if value.chars().all(|c| c.is_alphanumeric() || "-_./,".contains(c)) {
            format!("{name}={value}")
        } else {
            format!("{name}='{}'", value.replace('\'', r"'\''"))
        }
    });
    words.chain([COMMAND.to_owned()]).collect::<Vec<_>>().join(" ")
}

fn select(names: &[String]) -> Result<Vec<Kind>, String> {
    let mut kinds = deployments::all();
    let known: Vec<_> = kinds.iter().map(|kind| kind.name).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("DEPLOYMENT: {name:?} is unknown; choose from {}", known.join(", ")));
    }
    kinds.retain(|kind| names.is_empty() || names.iter().any(|name| name == kind.name));
    Ok(kinds)
}

fn path(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn text(name: &str) -> Option<String> {
    path(name).map(|value| value.display().to_string())
}

fn list(name: &str) -> Vec<String> {
    text(name).iter().flat_map(|text| text.split(',')).map(|item| item.trim().to_owned()).collect()
}

fn number(name: &str) -> Result<Option<u64>, String> {
    let parse =
        |text: String| text.parse().map_err(|_| format!("{name}: {text:?} is not a whole number"));
    text(name).map(parse).transpose()
}
