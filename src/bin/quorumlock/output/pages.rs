//! Output that needs no server: shell completions, man pages and the PostgreSQL schema.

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

#[cfg(feature = "postgres")]
pub(crate) fn schema(is_upgrade: bool) -> End {
    write(if is_upgrade { quorumlock::POSTGRES_UPGRADE } else { quorumlock::POSTGRES_SCHEMA });
    End::Exited(0)
}

/// Writes the main man page and one page per subcommand, including nested ones.
pub(crate) fn man(folder: &Path) -> Result<End, Failure> {
    fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), folder))
        .map_err(|error| Failure::new(End::Usage, &format!("{}: {error}", folder.display())))?;
    Ok(End::Exited(0))
}
