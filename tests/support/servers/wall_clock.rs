//! The wall clock of a server, which tests set forward and back.
//!
//! The server preloads `docker/clock_shim.c`, which adds an offset from a file to each clock
//! reading. Requires `LD_PRELOAD`.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicI64, Ordering},
};

/// The offset file that the shim reads.
#[derive(Debug)]
pub struct WallClock {
    path: PathBuf,
    file: File,
    offset_ms: AtomicI64,
}

impl WallClock {
    /// Creates the file with an offset of zero.
    pub fn create(path: PathBuf) -> Self {
        fs::write(&path, 0_i64.to_ne_bytes()).expect("a clock's file");
        let file = File::options().write(true).open(&path).expect("a clock's file");
        Self { path, file, offset_ms: AtomicI64::new(0) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Adds `ms` milliseconds to the offset.
    pub fn jump(&self, ms: i64) {
        let offset = self.offset_ms.fetch_add(ms, Ordering::Relaxed).saturating_add(ms);
        self.file.write_all_at(&offset.to_ne_bytes(), 0).expect("a clock's file");
    }

    /// Configures `command` to use this clock.
    pub fn preload(&self, command: &mut Command, shim: &Path) {
        command.env("LD_PRELOAD", shim).env("QUORUMLOCK_CLOCK", &self.path);
    }
}

/// Compiles the shim that moves clocks; `None` where there is no compiler.
pub fn build_shim(dir: &Path) -> Option<PathBuf> {
    build("docker/clock_shim.c", dir)
}

/// Compiles a preload library from a path in the repository. Returns `None` if there is no compiler.
pub fn build(source: &str, dir: &Path) -> Option<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(source);
    let shim = dir.join("shim.so");
    let mut cc = Command::new("cc");
    cc.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&shim).arg(source);
    let status = cc.stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success()).then_some(shim)
}
