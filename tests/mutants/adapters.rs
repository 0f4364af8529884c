//! Runs the mutants of the crates in `stores`, in a copy of the repository in `target/mutants/adapters`.
//!
//! The target of such a killer is the crate's directory. Its `tests/run` builds it and finds its servers.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{
    catalog::Killer,
    schema::Mutation,
    source::Source,
    tree::{copy_dependencies, copy_files},
};

pub(crate) fn contains(source: &Source) -> bool {
    source.path.starts_with("stores")
}

pub(crate) struct Adapters(PathBuf);

impl Adapters {
    pub(crate) fn new(root: &Path) -> Self {
        let path = root.join("target/mutants/adapters");
        copy_files(root, &path, &[]);
        if !path.join("target").exists() {
            copy_dependencies(&root.join("stores/target/debug"), &path.join("target/debug"));
        }
        Self(path)
    }

    /// Checks that a test passes without the mutant, and fails with it.
    pub(crate) fn check(&self, mutation: &Mutation<'_>, killer: &Killer) -> Result<(), String> {
        if !self.passes(killer)? {
            return Err(format!("{} fails without the mutant", killer.test));
        }
        let Source { path, text, .. } = mutation.site.source;
        let path = self.0.join(path);
        fs::write(&path, mutation.mutated(0..text.len())).unwrap();
        let passes = self.passes(killer);
        fs::write(path, text).unwrap();
        if passes? { Err(format!("survived {}", killer.test)) } else { Ok(()) }
    }

    /// Fails if no test ran, so that a build error or a missing server kills no mutant.
    fn passes(&self, Killer { target, test, .. }: &Killer) -> Result<bool, String> {
        let output = Command::new("bash")
            .arg(self.0.join(target).join("tests/run"))
            .arg(test)
            .env("CARGO_TARGET_DIR", self.0.join("target"))
            .env("CARGO_INCREMENTAL", "1")
            .env("CARGO_TERM_COLOR", "never")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        if stdout.contains("FAILED. 0 passed; 1 failed") {
            Ok(false)
        } else if output.status.success() && stdout.contains("ok. 1 passed") {
            Ok(true)
        } else {
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(format!("{test} did not run as a single test:\n{stdout}{stderr}"))
        }
    }
}
