//! Selects the mutants of a run from `MUTANT`, `FILES` or `GROUP`.

use std::{env, path::Path};

use crate::{adapters, catalog, root, schema::Mutation};

/// The sample has one of this many mutants that qualify.
const SAMPLE_STEP: usize = 8;

/// Returns indices into `mutations`. An empty selection is an error, because it would pass, except
/// that changed files may have no mutant.
pub(crate) fn selection(mutations: &[Mutation<'_>]) -> Vec<usize> {
    if let Ok(files) = env::var("FILES") {
        let is_listed = |path: &Path| files.lines().any(|file| path == Path::new(file));
        let all = 0..mutations.len();
        return all.filter(|index| is_listed(&mutations[*index].site.source.path)).collect();
    }

    let selected = if let Ok(names) = env::var("MUTANT") {
        names.split(',').map(|name| named(mutations, name)).collect()
    } else if let Ok(name) = env::var("GROUP") {
        group(mutations, &name)
    } else {
        (0..mutations.len()).collect()
    };
    assert!(!selected.is_empty(), "no mutant is selected");
    selected
}

fn named(mutations: &[Mutation<'_>], name: &str) -> usize {
    let index = mutations.iter().position(|mutation| mutation.mutant.name == name);
    index.unwrap_or_else(|| panic!("unknown mutant {name}"))
}

fn group(mutations: &[Mutation<'_>], name: &str) -> Vec<usize> {
    let all = 0..mutations.len();
    if name == "sample" {
        return sample(mutations);
    }
    if name.starts_with("stores/") {
        return all.filter(|index| mutations[*index].site.source.path.starts_with(name)).collect();
    }

    let (shard, count) = parse_shard(name).unwrap_or_else(|| panic!("unknown group {name}"));
    let library = all.filter(|index| !adapters::contains(mutations[*index].site.source));
    library.skip(shard - 1).step_by(count).collect()
}

/// The killers run in virtual time, so the verdict does not depend on the machine's load.
fn sample(mutations: &[Mutation<'_>]) -> Vec<usize> {
    let killers = catalog::killers(root());
    let simulated = (0..mutations.len()).filter(|index| {
        let mutation = &mutations[*index];
        mutation.is_switched && killers[&mutation.mutant.name].target == "sim"
    });
    simulated.step_by(SAMPLE_STEP).collect()
}

fn parse_shard(name: &str) -> Option<(usize, usize)> {
    let (shard, count) = name.split_once('/')?;
    let shard = shard.parse().ok()?;
    let count = count.parse().ok()?;
    (1..=count).contains(&shard).then_some((shard, count))
}
