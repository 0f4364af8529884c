//! Maintains and builds the copy of the repository in `target/mutants`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::{
    adapters,
    schema::{Mutation, generate},
    source::{Source, files_under},
};

const COPIED: [&str; 9] = [
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "src",
    "tests",
    "examples",
    "docs",
    "docker",
    "stores",
];

/// Test executables by target.
pub(crate) type Executables = BTreeMap<String, PathBuf>;

pub(crate) struct Tree<'a> {
    pub(crate) path: PathBuf,
    target: PathBuf,
    sources: &'a [Source],
    /// The Cargo profile.
    profile: &'static str,
}

impl<'a> Tree<'a> {
    pub(crate) fn new(root: &Path, sources: &'a [Source], profile: &'static str) -> Self {
        let target = root.join("target/mutants");
        let output = if profile == "test" { "debug" } else { profile };
        if !target.join(output).exists() {
            copy_dependencies(&root.join("target").join(output), &target.join(output));
        }
        let path = target.join("tree");
        copy_files(root, &path, sources);
        Self { path, target, sources, profile }
    }

    /// Builds all switched mutants at once. A switch that does not compile is removed, such as a second closure type
    /// behind `-> impl Trait`.
    pub(crate) fn build_shared(
        &self,
        mutations: &mut [Mutation<'_>],
        targets: &BTreeSet<&str>,
    ) -> Executables {
        loop {
            let errors = match self.build(mutations, None, targets) {
                Ok(mut executables) => {
                    // Individual builds overwrite the originals.
                    for (name, path) in &mut executables {
                        let copy = path.with_file_name(format!("shared-{name}"));
                        fs::copy(&path, &copy).unwrap();
                        *path = copy;
                    }
                    return executables;
                }
                Err(errors) => errors,
            };
            let mut has_changed = false;
            for mutation in mutations.iter_mut().filter(|mutation| mutation.is_switched) {
                let path = &mutation.site.source.path;
                let generated =
                    Source::new(path, fs::read_to_string(self.path.join(path)).unwrap());
                if let Some(error) =
                    errors.lines().find(|error| mutation.may_cause(error, &generated))
                {
                    println!("{} needs its own build: {error}", mutation.mutant.name);
                    (mutation.is_switched, has_changed) = (false, true);
                }
            }
            assert!(has_changed, "the shared build failed:\n{errors}");
        }
    }

    /// Returns the executables or the compiler's errors. The switches stay in place, to keep the build incremental.
    pub(crate) fn build(
        &self,
        mutations: &[Mutation<'_>],
        applied: Option<&Mutation<'_>>,
        targets: &BTreeSet<&str>,
    ) -> Result<Executables, String> {
        for source in self.sources.iter().filter(|source| !adapters::contains(source)) {
            write_if_changed(
                &self.path.join(&source.path),
                generate(source, mutations, applied).as_bytes(),
            );
        }
        let flag = |name: &&str| {
            if *name == "lib" { "--lib".to_owned() } else { format!("--test={name}") }
        };
        let output = Command::new(env!("CARGO"))
            .args([
                "test",
                "--no-run",
                "--all-features",
                "--color=never",
                "--profile",
                self.profile,
            ])
            .arg("--message-format=json-diagnostic-short,json-render-diagnostics")
            .args(targets.iter().map(flag))
            .env("CARGO_TARGET_DIR", &self.target)
            .env("CARGO_INCREMENTAL", "1")
            .current_dir(&self.path)
            .output()
            .unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(test_executable).collect())
    }
}

/// Updates a copy of the repository, except for the files that are `generated`.
pub(crate) fn copy_files(root: &Path, copy: &Path, generated: &[Source]) {
    for file in relative_files(copy, &COPIED).iter().filter(|file| !root.join(file).exists()) {
        fs::remove_file(copy.join(file)).unwrap();
    }
    for file in relative_files(root, &COPIED) {
        if !generated.iter().any(|source| source.path == file) {
            write_if_changed(&copy.join(&file), &fs::read(root.join(&file)).unwrap());
        }
    }
}

fn test_executable(message: &str) -> Option<(String, PathBuf)> {
    let message: Value = serde_json::from_str(message).ok()?;
    let name = match message["target"]["kind"][0].as_str()? {
        "lib" => "lib",
        "test" => message["target"]["name"].as_str()?,
        _ => return None,
    };
    Some((name.to_owned(), message["executable"].as_str()?.into()))
}

/// Copies compiled dependencies with their modification times, so that Cargo considers them fresh.
pub(crate) fn copy_dependencies(from: &Path, to: &Path) {
    for file in relative_files(from, &["build"]) {
        if file.to_string_lossy().contains(env!("CARGO_PKG_NAME")) {
            continue;
        }
        let (from, to) = (from.join(&file), to.join(&file));
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        // Cargo rebuilds whatever is missing.
        fs::copy(&from, &to)
            .and_then(|_| File::open(to)?.set_modified(from.metadata()?.modified()?))
            .ok();
    }
}

fn relative_files(root: &Path, entries: &[&str]) -> Vec<PathBuf> {
    let files = entries
        .iter()
        .flat_map(|entry| files_under(&root.join(entry)))
        .filter(|file| file.is_file());
    files.map(|file| file.strip_prefix(root).unwrap().to_owned()).collect()
}

fn write_if_changed(path: &Path, contents: &[u8]) {
    if !fs::read(path).is_ok_and(|old| old == contents) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
}
