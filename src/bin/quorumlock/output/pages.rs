//! Output that needs no server: shell completions, man pages and the SQL schemas.

use std::{fs, path::Path};

use clap::CommandFactory;
use clap_complete::Shell;

use crate::{
    args::Arguments,
    exit::End,
    output::{failure::Failure, show::write},
};

pub(crate) fn completions(shell: Shell) -> End {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "quorumlock", &mut text);
    write(&text);
    End::Exited(0)
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) fn schema(is_mysql: bool, is_upgrade: bool) -> Result<End, Failure> {
    let sql = if is_mysql { mysql_schema(is_upgrade) } else { postgres_schema(is_upgrade) };
    write(sql.map_err(|why| Failure::new(End::Usage, why))?);
    Ok(End::Exited(0))
}

#[cfg(feature = "mysql")]
fn mysql_schema(is_upgrade: bool) -> Result<&'static str, &'static str> {
    if is_upgrade {
        Err("the MySQL tables need no upgrade")
    } else {
        Ok(quorumlock::store::MySqlStore::SCHEMA)
    }
}

#[cfg(all(feature = "postgres", not(feature = "mysql")))]
fn mysql_schema(_is_upgrade: bool) -> Result<&'static str, &'static str> {
    Err("MySQL and MariaDB require the `mysql` feature")
}

#[cfg(feature = "postgres")]
#[expect(clippy::unnecessary_wraps, reason = "fails without the feature")]
fn postgres_schema(is_upgrade: bool) -> Result<&'static str, &'static str> {
    Ok(if is_upgrade { quorumlock::POSTGRES_UPGRADE } else { quorumlock::POSTGRES_SCHEMA })
}

#[cfg(all(feature = "mysql", not(feature = "postgres")))]
fn postgres_schema(_is_upgrade: bool) -> Result<&'static str, &'static str> {
    Err("set QUORUMLOCK_NODES to a MySQL URL; PostgreSQL requires the `postgres` feature")
}

/// Writes the main man page and one page per subcommand, including nested ones.
pub(crate) fn man(folder: &Path) -> Result<End, Failure> {
    fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), folder))
        .map_err(|error| Failure::new(End::Usage, &format!("{}: {error}", folder.display())))?;
    Ok(End::Exited(0))
}
