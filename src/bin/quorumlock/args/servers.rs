//! The global options.

use std::ffi::OsString;

use clap::Args;

/// Options that select the lock servers.
#[derive(Args, Debug)]
#[command(next_help_heading = "Servers")]
pub(crate) struct Servers {
    /// Comma-separated server URLs, such as redis://[[user]:password@]host[:port][/database]
    ///
    /// etcd://, postgres://, mysql:// and sqlite:// URLs need a build with the matching feature.
    /// Other users of this machine can read the command line, so put URLs with passwords in
    /// QUORUMLOCK_NODES or the config file.
    #[arg(long, value_name = "URL,…", global = true)]
    #[arg(env = "QUORUMLOCK_NODES", hide_env_values = true)]
    pub(crate) nodes: Vec<String>,
    /// TOML config file that lists the servers: nodes = ["redis://…", …]
    ///
    /// Defaults to ~/.config/quorumlock.toml, or else /etc/quorumlock.toml. The file can also set
    /// key_prefix, max_ttl, password_file, timeouts, TLS and more. Use the same settings as
    /// other programs that share these locks.
    #[arg(long, value_name = "FILE", global = true, env = "QUORUMLOCK_CONFIG")]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    pub(crate) config: Option<OsString>,
    /// Log connections, node states and warnings to stderr
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
}
