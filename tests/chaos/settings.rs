//! The environment variables of a search.
//!
//! | Variable | Effect |
//! |---|---|
//! | `DEPLOYMENT=a,b` | Runs only these deployments |
//! | `CHAOS_SECONDS=n` | Starts dense schedules for this long on each deployment, and at least one. Without it, each runs one short and light schedule |
//! | `CHAOS_LONG=a,b` | Raises that time to 30 minutes on these deployments |
//! | `CHAOS_ALL_FAULTS=1` | Continues after violations. Then runs the scripted stale write, and aims schedules at the missing faults until all have occurred |
//! | `SEED=n` | Sets the first seed of the first deployment; random by default |
//! | `FAULT=a,b` | Draws only these faults, which every selected deployment must have. `FAULT='stale write'` runs that script |
//! | `CHAOS_RELEASED=file` | Runs one client with the worker that `released/build` prints |
//! | `CHAOS_OUT=dir` | Keeps the history and timeline of every schedule, not only of those that fail |
//! | `HISTORY=path` | Runs no servers, and checks a [saved](crate::saved) history or a directory of them |
//! | `CHAOS_RESULTS=1` | Continues after violations, and updates the [results](crate::results) in `docs`. Implies `CHAOS_ALL_FAULTS`, except with a released client |

use std::{
    env,
    hash::{BuildHasher, RandomState},
    path::PathBuf,
    time::Duration,
};

use quorumlock::conformance::chaos::Plan;

use crate::deployments::{self, Kind};

const COMMAND: &str = "cargo test --all-features --test chaos";
/// A search of this length must reach every fault and outcome, and may take twice as long to do so.
pub(crate) const LONG_SEARCH: Duration = Duration::from_mins(30);

pub(crate) struct Settings {
    pub(crate) deployments: Vec<Kind>,
    /// `None` selects the slice for CI.
    pub(crate) duration: Option<Duration>,
    /// The deployments that get a [`LONG_SEARCH`].
    long: Vec<String>,
    pub(crate) needs_all_faults: bool,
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

        let deployments = select(&list("DEPLOYMENT"))?;
        let duration = number("CHAOS_SECONDS")?.map(Duration::from_secs);
        let long = list("CHAOS_LONG");
        for name in &long {
            if duration.is_none() {
                return Err("CHAOS_LONG requires CHAOS_SECONDS".to_owned());
            }
            if !deployments.iter().any(|kind| kind.name == name) {
                return Err(format!("CHAOS_LONG: {name:?} is not a selected deployment"));
            }
        }

        // Only the rows with a released client can be published with missing faults.
        let writes_results = flag("CHAOS_RESULTS")?;
        let needs_all_faults = flag("CHAOS_ALL_FAULTS")? || (writes_results && released.is_none());

        Ok(Self {
            deployments,
            duration,
            long,
            needs_all_faults,
            seed: number("SEED")?.unwrap_or_else(|| RandomState::new().hash_one(0) % 1_000_000_000),
            faults: list("FAULT"),
            released,
            out: path("CHAOS_OUT"),
            history: path("HISTORY"),
            writes_results,
        })
    }

    /// Returns how long to start random schedules on a deployment.
    pub(crate) fn duration_of(&self, deployment: &str) -> Duration {
        let duration = self.duration.unwrap_or_default();
        let is_long = self.long.iter().any(|name| name == deployment);
        if is_long { duration.max(LONG_SEARCH) } else { duration }
    }

    /// Returns the command that runs only the schedule of this plan.
    pub(crate) fn repeat(&self, deployment: &str, plan: &Plan) -> String {
        let variables = [
            Some(("DEPLOYMENT", deployment.to_owned())),
            Some(("SEED", plan.seed.to_string())),
            self.duration.map(|_| ("CHAOS_SECONDS", "0".to_owned())),
            (!plan.only_faults.is_empty()).then(|| ("FAULT", plan.only_faults.join(","))),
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

fn flag(name: &str) -> Result<bool, String> {
    Ok(number(name)?.is_some_and(|number| number != 0))
}

fn number(name: &str) -> Result<Option<u64>, String> {
    let parse =
        |text: String| text.parse().map_err(|_| format!("{name}: {text:?} is not a whole number"));
    text(name).map(parse).transpose()
}
