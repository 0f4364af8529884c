//! The `quorumlock` CLI: runs commands under locks, and inspects locks and servers.

#[cfg(not(unix))]
compile_error!("the CLI requires Unix process groups");

mod args;
mod clock;
mod doctor;
mod job;
mod limits;
mod pages;
mod run;
mod failure;
mod servers;
mod show;
mod signals;
mod duration;
mod terminal;
mod tls;
mod wait;
mod watcher_handle;
mod watcher;
mod who;
mod verify;
mod reset;

use std::{process::ExitCode, time::Duration};

use clap::Parser;

use crate::{
    args::{Action, Arguments, FleetAction},
    failure::{Failure, note},
    limits::End,
    servers::Fleet,
};

fn main() -> ExitCode {
    let end = Arguments::try_parse().map_err(|error| {
        error.print().ok();
        if error.use_stderr() { End::Usage } else { End::Exited(0) }
    });
    let end = end.and_then(|arguments| {
        act(arguments).map_err(|failure| {
            if !failure.why.is_empty() {
                note(&failure.why);
            }
            failure.end
        })
    });
    ExitCode::from(end.unwrap_or_else(|end| end).status())
}

#[tokio::main(flavor = "current_thread")]
async fn act(Arguments { servers, action }: Arguments) -> Result<End, Failure> {
    match action {
        Action::Run(run) => run::run(&Fleet::find(servers)?, &run).await,
        Action::Lead(task) => run::lead(&Fleet::find(servers)?, &task).await,
        Action::Status(format) => doctor::status(&Fleet::find(servers)?, format).await,
        Action::Who(who) => who::who(&Fleet::find(servers)?, who).await,
        Action::Free(free) => who::free(&Fleet::find(servers)?, free).await,
        Action::Doctor(format) => doctor::doctor(&Fleet::find(servers)?, format).await,
        Action::Verify(verify) => verify::verify(&Fleet::find(servers)?, verify).await,
        Action::Fleet(FleetAction::Reset(reset)) => {
            reset::reset(&Fleet::find(servers)?, reset).await
        }
        Action::Completions { shell } => Ok(pages::completions(shell)),
        Action::Man { folder } => pages::man(&folder),
        Action::Watch { ttl_ns, until_ns } => {
            let [ttl, until] = [ttl_ns, until_ns].map(Duration::from_nanos);
            watcher::watch(ttl, until).await.map_err(|error| Failure::new(End::Usage, &error))
        }
    }
}
