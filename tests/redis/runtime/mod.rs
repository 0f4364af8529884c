//! Threads, runtimes and processes.

#[cfg(target_os = "linux")]
mod forking;
mod io_thread;
mod shutdown;
mod test_servers;
