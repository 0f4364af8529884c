//! The `quorumlock` CLI: runs commands under locks, and inspects locks and servers.

#[cfg(not(unix))]
compile_error!("the CLI requires Unix process groups");

mod clock;
mod duration;
mod exit;
mod args;
mod output;
mod settings;
mod process;
mod run;
mod admin;

use std::{panic::resume_unwind, process::ExitCode};

use clap::{
    Parser,
    error::{ContextKind, ContextValue},
};
use tokio::task::LocalSet;

use crate::{
    admin::{admit, doctor, jobs, reset, verify, who},
    args::{Action, Arguments, FleetAction, Hold, Servers},
    exit::End,
    output::{
        failure::{Failure, note, one_line},
        pages,
        show::{self, without_password},
        verbose,
    },
    run::{cron, preview},
    settings::servers::{Fleet, close_connections},
};

fn main() -> ExitCode {
    quorumlock::internal::Remedy::set_wording(settings::config::remedy_text);
    let mut end = match Arguments::try_parse() {
        Ok(arguments) => act(arguments).unwrap_or_else(|failure| print_failure(&failure)),
        Err(error) => print_usage(error),
    };

    if let Some(error) = show::write_error() {
        note(&format!("cannot write to stdout: {error}"));
        end = End::Unwritten;
    }
    if end == End::Interrupted {
        process::exit_by_interrupt();
    }
    ExitCode::from(end.status())
}

fn print_failure(failure: &Failure) -> End {
    if !failure.why.is_empty() {
        note(&failure.why);
    }
    failure.end
}

/// Prints a usage error, or the help or version, which clap also returns as errors.
fn print_usage(error: clap::Error) -> End {
    let error = with_upgrade_tip(without_escape_tip(escape_arguments(error)));
    let printed = error.print();
    if error.use_stderr() {
        return End::Usage;
    }

    show::finish_write(printed);
    End::Exited(0)
}

/// Escapes and shortens the arguments that a usage error quotes, and omits their passwords.
fn escape_arguments(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(text)) = error.get(kind) else { continue };
        let shown = one_line(&without_password(text));
        if shown != *text {
            error.insert(kind, ContextValue::String(shown));
            // Tips repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Removes clap's tip to put `--` before an unknown option, which would make it the lock's name.
fn without_escape_tip(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::StyledStrs(mut tips)) = error.remove(ContextKind::Suggested) {
        tips.retain(|tip| !tip.to_string().contains("as a value"));
        if !tips.is_empty() {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
        }
    }
    error
}

/// Explains `--read` and `--write`, because a script that only drops them could run beside an older writer.
fn with_upgrade_tip(mut error: clap::Error) -> clap::Error {
    const TIP: &str = "a reader now passes -s, and a writer no option. They do not exclude the --read and \
        --write of 0.2.0, so stop all writers until every machine is upgraded; the changelog has the steps";

    let Some(ContextValue::String(option)) = error.get(ContextKind::InvalidArg) else {
        return error;
    };
    if ["--read", "--write"].contains(&option.as_str()) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![TIP.into()]));
    }
    error
}

fn act(arguments: Arguments) -> Result<End, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::new(End::Usage, &error))?;
    // Only the calls of a task share an administrative connection.
    let tasks = LocalSet::new();
    let task = tasks.spawn_local(async {
        let end = dispatch(arguments).await;
        close_connections().await;
        end
    });
    let end =
        tasks.block_on(&runtime, task).unwrap_or_else(|error| resume_unwind(error.into_panic()));

    // Dropping the runtime would wait for a driver's DNS lookup, which cannot be cancelled.
    runtime.shutdown_background();
    end
}

/// Finds the servers, whose settings limit the default TTL of `hold`.
fn fleet_for(hold: &mut Hold, servers: Servers) -> Result<Fleet, Failure> {
    let fleet = Fleet::find(servers)?;
    hold.ttl = fleet.ttl(hold.requested_ttl);
    Ok(fleet)
}

async fn dispatch(Arguments { servers, action }: Arguments) -> Result<End, Failure> {
    let is_service = matches!(action, Action::Lead(_) | Action::Cron(_));
    if servers.verbose > 0 {
        verbose::enable(servers.verbose, is_service);
    } else if is_service {
        verbose::enable_warnings();
    }

    match action {
        Action::Run(run) => {
            run.task.check_name().map_err(|why| Failure::new(End::Usage, why))?;
            let mut run =
                run.without_flock_options().map_err(|why| Failure::new(End::Usage, &why))?;
            run::run(&fleet_for(&mut run.task.hold, servers)?, &run).await
        }
        Action::Lead(mut task) => {
            task.check_name().map_err(|why| Failure::new(End::Usage, why))?;
            run::lead(&fleet_for(&mut task.hold, servers)?, &task).await
        }
        Action::Cron(mut cron) => {
            cron.check_exclusive().map_err(|why| Failure::new(End::Usage, &why))?;
            match cron.next {
                Some(count) => preview::print(&cron, count),
                None => cron::cron(&fleet_for(&mut cron.hold, servers)?, cron).await,
            }
        }
        Action::Status(format) => doctor::status(&Fleet::find(servers)?, format).await,
        Action::Who(who) => who::who(&Fleet::find(servers)?, who).await,
        Action::Revoke(locks) => admin::revoke::revoke(&Fleet::find(servers)?, locks).await,
        Action::Free(locks) => admin::free::free(&Fleet::find(servers)?, locks).await,
        Action::Doctor(format) => doctor::doctor(&Fleet::find(servers)?, format).await,
        Action::Jobs(jobs) => jobs::jobs(&Fleet::find(servers)?, jobs).await,
        Action::Verify(verify) => verify::verify(&Fleet::find(servers)?, verify).await,
        Action::Fleet(FleetAction::Reset(reset)) => {
            reset::reset(&Fleet::find(servers)?, reset).await
        }
        Action::Fleet(FleetAction::Admit(admit)) => {
            admit::admit(&Fleet::find(servers)?, admit).await
        }
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        Action::Schema { upgrade } => {
            // The command needs no server, so a missing or invalid configuration is no error.
            let is_mysql = Fleet::find(servers).is_ok_and(|fleet| fleet.is_mysql());
            pages::schema(is_mysql, upgrade)
        }
        Action::Completions { shell } => Ok(pages::completions(shell)),
        Action::Man { folder } => pages::man(&folder),
        Action::Watch(watch) => {
            process::watch(watch).await.map_err(|error| Failure::new(End::Usage, &error))
        }
        Action::Exec(exec) => Err(process::exec(&exec)),
        Action::Witness { .. } => Ok(End::Exited(process::witness().is_err().into())),
    }
}
