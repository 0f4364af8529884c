//! The reference text that follows the options in the help and the man pages.

pub(super) const STATUSES: &str = "\
Exit status: the command's own status, 128 + N if signal N terminated it, or:
   64  invalid arguments or config file
   69  too few servers are available; the command did not run
   70  the lock was lost, --max-hold elapsed, or background processes were terminated
   75  the lock is already held (see -E)
  126  the command could not be executed
  127  the command was not found";

pub(super) const PROCESSES: &str = "\
Starting: Options go before or after the lock name. An optional -- follows the name, unless that \
starts with a dash. The command is executed \
directly, but a script without a shebang runs in a shell. It inherits the environment and all \
open file descriptors. Durations look like 500ms, 1.5s, 5min, 1h30m or 1d; case is ignored, and \
a bare number means seconds.

Forwarded signals: SIGTERM goes to the command and all its descendants. SIGHUP, SIGINT and \
SIGQUIT go to the command and its descendants in the same process group. With --single-child, \
the descendants receive these four signals only once the command has exited. SIGUSR1, SIGUSR2, \
SIGALRM, SIGVTALRM, SIGPROF, SIGABRT, SIGWINCH, and on Linux SIGPWR and SIGIO go only to the \
command. While no command is running, each of these signals except SIGWINCH terminates \
quorumlock. If a command survives SIGHUP, SIGINT or SIGQUIT and is later terminated because the \
lock is lost, lead and cron continue. After SIGTERM, they exit.

Other signals: Any other fatal signal, including a real-time signal, kills quorumlock. That \
terminates the command, and leaves the lock held until its TTL expires. Signals that the caller \
ignores, as under nohup, stay ignored in the command, except that SIGCHLD and SIGPIPE always \
have their default action. With glibc, the command also starts with the reserved signals 32 and \
33 ignored.

Terminals: On a terminal, the command stays in the caller's process group, so pagers, password \
prompts, Ctrl-C, fg and bg work as usual. A signal that is sent to that whole group, as by kill \
%1, reaches the command twice. Without a terminal, the command has its own group. If Ctrl-C ends \
the command, quorumlock releases the lock and then dies of SIGINT, which stops a calling shell \
script. Ctrl-Z also suspends renewal, so resume within a third of the TTL.

Termination: Descendants are terminated even in other process groups and sessions. If the \
command exits but leaves processes running, they receive SIGTERM after a quarter of the TTL, \
with a warning, and SIGKILL after another quarter. A nested run whose command ignores SIGTERM is \
killed along with that command, so the inner lock stays held until its TTL expires. If quorumlock \
and its watcher process are both killed, Linux kills the command, but not its descendants. No signal \
can be sent while the whole machine is paused. On Linux and macOS, time spent suspended counts \
towards the deadlines; on other systems it may not.

Systems other than Linux: Tracking descendants requires Linux, with /proc mounted for the \
current PID namespace. Elsewhere, the command always has its own process group, and only that \
group is terminated. The group also takes over the terminal: a pager later in the pipeline \
cannot read keys, Ctrl-C does not stop a calling loop, and Ctrl-Z has no effect. Signals that \
the caller ignores are still forwarded.";

pub(super) const ALL_STATUSES: &str = "\
Exit status, unless a command's own status is returned:
    1  no such lock, job or record; a check found a problem; or a prompt was declined
   64  invalid arguments or config file, or --yes is needed because stdin is not a terminal
   69  too few servers are available, a server is unusable, or verify was inconclusive
   70  the lock was lost, --max-hold elapsed, or background processes were terminated
   74  the output could not be written; a closed pipe is not an error
   75  a lock is held, or the servers are still in use
  126  the command could not be executed
  127  the command was not found";

pub(super) const OUTPUT: &str = "\
Output: Tables escape control, bidirectional and invisible characters, and truncate cells after \
1,024 characters. --json prints complete values.

Inspection: status, doctor, who, jobs status and jobs list write no keys, and free and revoke only \
change the lock. They do not record a node list on empty servers, and their connection time does not \
count towards a quarantine.";
