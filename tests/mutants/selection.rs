//! Selects the mutants of a run from `MUTANT`, `FILES` or `GROUP`.

use std::{collections::BTreeSet, env, fs, path::Path};

use crate::{adapters, catalog, root, schema::Mutation};

/// The sample has one of this many mutants that qualify.
const SAMPLE_STEP: usize = 8;

/// Returns indices into `mutations`. An empty selection is an error, because it would pass, except
/// that changed files may have no mutant.
pub(crate) fn selection(mutations: &[Mutation<'_>]) -> Vec<usize> {
    if let Ok(files) = env::var("FILES") {
        let mut selected = touched_by(mutations, &files);
        let names = env::var("MUTANT").unwrap_or_default();
        selected.extend(names.split_terminator(',').map(|name| named(mutations, name)));
        return selected.into_iter().collect();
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

/// Returns the mutants whose code, rule or killing test is in one of the files.
fn touched_by(mutations: &[Mutation<'_>], files: &str) -> BTreeSet<usize> {
    // The list of killers names every mutant.
    let is_page = |file: &str| Path::new(file).extension().is_some_and(|ending| ending == "md");
    let others = files.lines().filter(|file| *file != catalog::KILLERS && !is_page(file));
    // A deleted file has no text.
    let texts: Vec<_> =
        others.filter_map(|file| fs::read_to_string(root().join(file)).ok()).collect();
    let is_mentioned = |word: &str| texts.iter().any(|text| text.contains(word));
    let killers = catalog::killers(root());

    let is_touched = |mutation: &Mutation<'_>| {
        let name = &mutation.mutant.name;
        let test = killers.get(name).and_then(|killer| killer.test.rsplit("::").next());
        files.lines().any(|file| mutation.site.source.path == Path::new(file))
            || is_mentioned(&format!("name = \"{name}\""))
            || test.is_some_and(is_mentioned)
    };
    (0..mutations.len()).filter(|index| is_touched(&mutations[*index])).collect()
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
