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
use crate::root;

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
