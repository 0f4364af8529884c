//! The global options.

use std::ffi::OsString;

use clap::{ArgAction, Args};

/// Options that select the lock servers.
#[derive(Args, Debug)]
#[command(next_help_heading = "Servers")]
pub(crate) struct Servers {
    /// Comma-separated server URLs, such as redis://[[user]:password@]host[:port][/database]
    ///
    /// etcd://, postgres://, mysql:// and sqlite:// URLs need a build with the matching feature.
    /// Other users of this machine can read the command line, so put URLs with passwords in
    /// QUORUMLOCK_NODES or the config file.
    ///
    /// URLs can also be separated by whitespace. Schemes are case-insensitive, and a bare host or
    /// host:port is a Redis server. After a URL with credentials, a database or another scheme, the
    /// next entry needs its own scheme. memory:// is refused, because it would not exclude other
    /// processes.
    #[arg(long, value_name = "URL,…", global = true)]
    #[arg(env = "QUORUMLOCK_NODES", hide_env_values = true)]
    pub(crate) nodes: Vec<String>,
    /// TOML config file that lists the servers: nodes = ["redis://…", …]
    ///
    /// Defaults to ~/.config/quorumlock.toml, or else /etc/quorumlock.toml. The file can also set
    /// key_prefix, max_ttl, password_file, timeouts, TLS and more. Use the same settings as
    /// other programs that share these locks.
    ///
    /// An empty variable counts as unset. If QUORUMLOCK_NODES replaces the nodes of an explicitly
    /// named file, a notice is printed, and the file's other settings still apply.
    ///
    /// The trailing newline of password_file is ignored. A regular file is reread for each new
    /// connection, except on etcd and MySQL, or if any URL has its own password. The boolean
    /// settings and named_nodes apply only to Redis, except for new_fleet and existing_fleet. Set
    /// new_fleet only in tests: it skips the quarantine of empty servers.
    #[arg(long, value_name = "FILE", global = true, env = "QUORUMLOCK_CONFIG")]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    pub(crate) config: Option<OsString>,
    /// Prefix of all keys; runs with different prefixes share no locks [env: QUORUMLOCK_KEY_PREFIX]
    ///
    /// This option overrides the variable and the config file's key_prefix. The variable is refused
    /// if it is empty or differs from the config file's key_prefix, because a run with the wrong
    /// prefix would not exclude the others.
    #[arg(long, value_name = "PREFIX", global = true)]
    pub(crate) key_prefix: Option<String>,
    /// Longest allowed --ttl, and the length of a quarantine; use the same value in every program [default: 10s]
    ///
    /// Redis, PostgreSQL, MySQL and SQLite grant no locks for this long when they are new, and after a
    /// possible data loss, so the limit is 1d. On etcd, the default is 1m. A number from 1000 upwards
    /// needs a unit. This option overrides the variable, which overrides max_ttl in the config file.
    /// An empty value counts as unset.
    #[arg(long, value_name = "TIME", global = true, env = "QUORUMLOCK_MAX_TTL")]
    pub(crate) max_ttl: Option<String>,
    /// Quarantine empty servers, which is the default, even if the config file sets new_fleet
    #[arg(long, global = true, env = "QUORUMLOCK_EXISTING_FLEET", value_parser = parse_switch)]
    pub(crate) existing_fleet: bool,
    /// Log connections, node states, warnings and --once-per skips to stderr; -vv logs more
    ///
    /// -vv adds debug events, such as failed attempts and renewals. -vvv adds trace events.
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub(crate) verbose: u8,
}

/// An empty variable counts as unset.
fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "" | "0" | "false" | "no" | "off" => Ok(false),
        _ => Err("QUORUMLOCK_EXISTING_FLEET must be true or false"),
    }
}
