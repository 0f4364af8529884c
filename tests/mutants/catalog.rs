//! Loads the mutants and their killers. Shared with `tests/repository`.

use std::{collections::BTreeMap, fs, path::Path};

use serde::{Deserialize, de::DeserializeOwned};

use super::source::files_under;

pub(crate) const KILLERS: &str = "tests/mutants/killers.toml";

/// One edit that breaks one rule.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mutant {
    pub(crate) name: String,
    /// The property that the library has and the mutant lacks.
    pub(crate) rule: String,
    /// The row of `docs/audit.md` that the mutant violates, if it can break exclusion or token order on Redis.
    #[allow(dead_code, reason = "only `tests/repository` checks it")]
    pub(crate) invariant: Option<String>,
    /// Set if the mutant leaves exclusion and token order intact, which allows a slow killer.
    #[serde(default)]
    #[allow(dead_code, reason = "only `tests/repository` checks it")]
    pub(crate) keeps_exclusion: bool,
    /// Restricts `find` to Rust or Lua functions with this name.
    pub(crate) function: Option<String>,
    pub(crate) find: String,
    pub(crate) replace: String,
}

/// A test that passes on the library and fails on a mutant.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(deny_unknown_fields)]
pub(crate) struct Killer {
    /// `lib`, the name of an integration test target, or the directory of a crate in `stores`.
    pub(crate) target: String,
    /// A substring of the test's path.
    pub(crate) test: String,
    /// The simulation schedule, passed as `SEED`.
    pub(crate) seed: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Topic {
    mutant: Vec<Mutant>,
}

pub(crate) fn mutants(root: &Path) -> Vec<Mutant> {
    let topics = files_under(&root.join("tests/mutants/rules")).into_iter();
    topics.flat_map(|path| parse::<Topic>(&path).mutant).collect()
}

/// Returns the killers by mutant name.
pub(crate) fn killers(root: &Path) -> BTreeMap<String, Killer> {
    parse(&root.join(KILLERS))
}

fn parse<T: DeserializeOwned>(path: &Path) -> T {
    let text = fs::read_to_string(path).unwrap();
    toml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
