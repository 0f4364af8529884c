//! Detects mutants that a refactoring has invalidated, without building them.

#[allow(dead_code, reason = "only the harness applies mutants")]
#[path = "../mutants/catalog.rs"]
pub(crate) mod catalog;
#[path = "../mutants/source.rs"]
pub(crate) mod source;

use std::path::Path;

use self::{
    catalog::Mutant,
    source::{Source, locate, sources},
};
use crate::{read, root};

#[test]
fn every_pattern_matches_exactly_once() {
    let sources = sources(root());
    let errors: Vec<String> = catalog::mutants(root())
        .iter()
        .filter_map(|mutant| locate(&sources, mutant).err())
        .collect();
    assert!(errors.is_empty(), "update tests/mutants/rules:\n{}", errors.join("\n"));
}

#[test]
fn every_mutant_has_a_killer() {
    let mut killers = catalog::killers(root());
    for Mutant { name, .. } in catalog::mutants(root()) {
        assert!(
            killers.remove(&name).is_some(),
            "{name} is defined twice or has no killer; run `SEARCH=1 MUTANT={name} cargo test --all-features --test mutants`"
        );
    }
    assert!(killers.is_empty(), "killers without a mutant: {:?}", killers.keys());
}

#[test]
fn hunt_lists_only_existing_mutants() {
    let mut hunted: toml::Table = read(root().join("tests/mutants/hunt.toml")).parse().unwrap();
    for mutant in catalog::mutants(root()) {
        hunted.remove(&mutant.name);
    }
    assert!(hunted.is_empty(), "hunt.toml has unknown mutants: {hunted:?}");
}

/// Returns the suite and the path of each slow test. A test that a macro defines has no module here.
fn slow_tests() -> Vec<(String, String)> {
    let mut tests = Vec::new();
    let mut files = source::files_under(&root().join("tests"));
    files.extend(source::files_under(&root().join("src")));
    for file in files.iter().filter(|file| file.extension().is_some_and(|kind| kind == "rs")) {
        let path = file.strip_prefix(root()).unwrap().with_extension("");
        let parts: Vec<_> = path.iter().map(|part| part.to_str().unwrap()).collect();
        let (suite, modules) = match parts.as_slice() {
            ["tests", "models", modules @ ..] | ["src", modules @ ..] => ("lib", modules),
            ["tests", "chaos", "simulated", modules @ ..] => ("search", modules),
            ["tests", suite, modules @ ..] => (*suite, modules),
            _ => continue,
        };
        let module = modules.trim_suffix(&["mod"]).join("::");

        let text = read(file);
        for rest in text.split("#[ignore = \"slow\"]").skip(1) {
            let line = rest.trim_start().lines().next().unwrap();
            let name = match line.split_once("fn ") {
                Some((_, function)) => function.split('(').next().unwrap().to_owned(),
                // The form `backend! { #[ignore = "slow"] name, … }` in `tests/conformance`.
                None => format!("{}::contract", line.split(',').next().unwrap()),
            };
            tests.push((suite.to_owned(), format!("{module}::{name}")));
        }
    }
    tests
}

#[test]
fn default_tier_kills_the_mutants_that_can_break_exclusion() {
    let killers = catalog::killers(root());
    let slow = slow_tests();
    assert!(slow.len() > 100, "failed to find the slow tests");

    let mut wrong = Vec::new();
    for mutant in catalog::mutants(root()) {
        assert!(!mutant.keeps_exclusion || mutant.invariant.is_none(), "{}", mutant.name);
        let Some(killer) = killers.get(&mutant.name) else { continue };
        let is_killer = |(suite, path): &(String, String)| {
            let name = path.rsplit("::").next().unwrap();
            // A macro in `main.rs` defines the test in several modules.
            let is_in_macro = path == &format!("main::{name}") && name != "contract";
            *suite == killer.target
                && (path.contains(&killer.test) || is_in_macro && killer.test.ends_with(name))
        };
        if !mutant.keeps_exclusion && slow.iter().any(is_killer) {
            wrong.push(mutant.name);
        }
    }
    assert!(wrong.is_empty(), "choose a quick killer, or set `keeps_exclusion`: {wrong:?}");
}

#[test]
fn matching_ignores_layout_comments_and_test_modules() {
    let text = "fn a() {\n    f(\n        \"//\", // g()\n    );\n    h()\n}\n\
        fn b() {\n    h()\n}\n#[cfg(test)]\nmod tests {\n    g()\n}\n";
    let sources = [Source::new(Path::new("a.rs"), text.to_owned())];
    let is_unique = |fields: &str| {
        let mutant: Mutant =
            toml::from_str(&format!("name = ''\nrule = ''\nreplace = ''\n{fields}")).unwrap();
        locate(&sources, &mutant).is_ok()
    };
    assert!(is_unique("find = 'f(\"//\")'"));
    assert!(is_unique("find = 'h()'\nfunction = 'b'"));
    assert!(!is_unique("find = 'h()'"));
    assert!(!is_unique("find = 'g()'"));
}
