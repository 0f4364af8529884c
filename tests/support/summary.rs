//! Notes from a test that `tests/run` lists in its closing lines.

use std::{env, fs::File, io::Write, net::TcpListener, thread};

/// Returns whether `requirement` is met. Otherwise, reports that the test leaves out a check.
///
/// A test that ends early would count as passed, so every such return must depend on this function.
pub fn is_available(requirement: &str, is_met: bool) -> bool {
    if !is_met {
        append("QUORUMLOCK_SKIPS", &format!("needs {requirement}"));
    }
    is_met
}

/// Many containers have no IPv6 loopback address.
pub fn has_ipv6() -> bool {
    is_available("IPv6", TcpListener::bind("[::1]:0").is_ok())
}

/// Prints a note with the test's name, and appends it to the file that `variable` names.
#[allow(clippy::print_stdout, reason = "the test runner captures it")]
pub(crate) fn append(variable: &str, note: &str) {
    let thread = thread::current();
    let line = format!("{}: {note}\n", thread.name().unwrap_or("a test"));
    print!("{line}");
    if let Some(path) = env::var_os(variable) {
        let mut file = File::options().append(true).open(path).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    }
}
