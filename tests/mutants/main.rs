//! Applies each mutant in `rules/` to a copy of the sources, and checks that its killer fails.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test harness")]

mod catalog;
mod source;

use std::{env, fs, path::Path, process::Command};

fn main() {
    let root: &Path = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tree = root.join("target/mutants/tree");
    fs::create_dir_all(&tree).unwrap();
    let copied = ["-R", "Cargo.toml", "Cargo.lock", "src", "tests", "examples", "docs"];
    assert!(Command::new("cp").args(copied).arg(&tree).status().unwrap().success());
    let (sources, killers) = (source::sources(root), catalog::killers(root));
    for mutant in catalog::mutants(root) {
        if env::var("MUTANT").is_ok_and(|name| name != mutant.name) {
            continue;
        }
        println!("{}: {}", mutant.name, mutant.rule);
        let killer = killers.get(&mutant.name).unwrap();
        let target: String = format!("--test={}", killer.target).replace("test=lib", "lib");
        let passes = |argument: &str| {
            let mut cargo: Command = Command::new("cargo");
            cargo.args(["test", "--all-features", &target, argument]).current_dir(&tree);
            cargo
                .envs(killer.seed.map(|seed| ("SEED", seed.to_string())))
                .status()
                .unwrap()
                .success()
        };
        assert!(passes(&killer.test));
        let site = source::locate(&sources, &mutant).unwrap();
        let mut text: String = site.source.text.clone();
        text.replace_range(site.range, &mutant.replace);
        fs::write(tree.join(&site.source.path), text).unwrap();
        assert!(passes("--no-run") && !passes(&killer.test));
        fs::write(tree.join(&site.source.path), &site.source.text).unwrap();
    }
}
