//! Data directories that are initialized once and copied for later tests.
//!
//! Templates are stored beside the test executable, so test processes share them and `cargo clean`
//! removes them.
//!
//! # Invariants
//!
//! 1. A template is complete and never changes, because it is published by a rename.
//! 2. A process uses each template at most once. Its servers therefore differ in the identifiers
//!    that initialization generates: PostgreSQL's system identifier and MySQL's server UUID.

use std::{
    env, fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
};

use rustix::process::getuid;

/// Limits disk usage. A process initializes any further servers from scratch.
const MAX_TEMPLATES: usize = 3;

/// The templates for one kind of server.
#[derive(Debug)]
pub struct Templates {
    name: &'static str,
    used: AtomicUsize,
}

impl Templates {
    pub const fn new(name: &'static str) -> Self {
        Self { name, used: AtomicUsize::new(0) }
    }

    /// Creates the directory `data` from a template, or else by calling `initialize`.
    ///
    /// The result of `initialize` must depend only on the `server` binary and on `options`.
    pub fn create(&self, data: &Path, server: &Path, options: &[&str], initialize: impl FnOnce()) {
        let template = self.next_path(server, options);
        if let Some(template) = template.as_ref().filter(|template| template.exists()) {
            copy_directory(template, data).expect("a copy of the template");
            return;
        }
        initialize();
        if let Some(template) = template {
            // This fails if another process was first, or if the build directory is read-only.
            publish(data, &template).ok();
        }
    }

    fn next_path(&self, server: &Path, options: &[&str]) -> Option<PathBuf> {
        let index = self.used.fetch_add(1, Ordering::Relaxed);
        if index >= MAX_TEMPLATES {
            return None;
        }
        let file = fs::metadata(server).ok()?;
        let mut key = DefaultHasher::new();
        // Other users cannot read a template.
        (server, file.len(), file.modified().ok()?, options, getuid().as_raw()).hash(&mut key);
        let name = format!("{}-template-{:016x}-{index}", self.name, key.finish());
        Some(env::current_exe().ok()?.with_file_name(name))
    }
}

fn publish(data: &Path, template: &Path) -> io::Result<()> {
    let staging = tempfile::tempdir_in(template.with_file_name(""))?;
    let copy = staging.path().join("data");
    copy_directory(data, &copy)?;
    fs::rename(copy, template)
}

/// Copies a directory with its permissions. Each copy gets the owner of its parent directory,
/// because a server may run as another user than the test.
fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    let parent = fs::metadata(to.with_file_name(""))?;
    copy_as(from, to, getuid().is_root().then(|| parent.uid()))
}

fn copy_as(from: &Path, to: &Path, owner: Option<u32>) -> io::Result<()> {
    let metadata = fs::metadata(from)?;
    if metadata.is_dir() {
        fs::create_dir(to)?;
        fs::set_permissions(to, metadata.permissions())?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            copy_as(&entry.path(), &to.join(entry.file_name()), owner)?;
        }
    } else {
        fs::copy(from, to)?;
    }
    chown(to, owner, None)
}
