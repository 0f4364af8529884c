//! Job control in an interactive shell. `script` provides the pseudo-terminal.

use std::{io::Write, process::Stdio};

use rustix::process::getpgid;

use crate::*;

struct Terminal {
    script: Child,
    folder: TempDir,
}

impl Terminal {
    fn open(fleet: &Fleet) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let screen = fs::File::create(folder.path().join("screen")).unwrap();
        let shell =
            "exec env --default-signal PS1='status=$?>' HISTFILE= bash --norc --noediting -i";
        let mut script = bounded(fleet, &folder, &["script", "-qc", shell, "/dev/null"]);
        script.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(screen);
        let mut terminal = Self { script: script.spawn().unwrap(), folder };
        terminal.press("", "status=0>");
        terminal
    }

    fn screen(&self) -> String {
        fs::read_to_string(self.folder.path().join("screen")).unwrap()
    }

    /// Types `keys`, and waits until `expected` appears in the new output.
    fn press(&mut self, keys: &str, expected: &str) {
        let seen: usize = if keys.is_empty() { 0 } else { self.screen().len() };
        self.script.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
        eventually(expected, LIMIT, || self.screen()[seen..].contains(expected));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.script.stdin.take().unwrap().write_all(b"exit\n").ok();
        self.script.wait().ok();
    }
}

fn group(process: u32) -> Pid {
    getpgid(Pid::from_raw(process.try_into().unwrap())).unwrap()
}

#[test]
fn first_run_says_why_it_waits() {
    for options in ["-n", "-n --once-per 1h"] {
        let fleet = Fleet::start(1);
        let mut terminal = Terminal::open(&fleet);
        terminal.press(&format!("\"$Q\" run {options} job true\n"), "in tests only, new_fleet");
        assert!(terminal.screen().contains("waiting for a quorum"), "{}", terminal.screen());
        terminal.press("\x03", "status=130>");
    }
}

#[test]
fn ctrl_c_stops_a_shell_loop() {
    let fleet = used_fleet(1);
    let mut terminal = Terminal::open(&fleet);
    for (shell, wrapper) in [(".", ""), ("bash", ""), ("sh", ""), ("bash", "timeout 60")] {
        let script = format!(
            r#"for i in 1 2; do "$Q" run x {wrapper} sh -c "sleep 0.1; echo round $i; exec sleep 60"; done"#
        );
        fs::write(terminal.folder.path().join("loop"), script).unwrap();
        terminal.press(&format!("{shell} ./loop\n"), "round 1");
        terminal.press("\x03", "status=130>");
        assert_eq!(fleet[0].get("quorumlock:lock:x"), None);
    }
}

#[test]
fn ctrl_c_is_delivered_once() {
    let fleet = used_fleet(1);
    let mut terminal = Terminal::open(&fleet);
    // Signals are forwarded in order, so a duplicate SIGINT would arrive before SIGUSR1.
    let script = r"parent=$(cut -d' ' -f4 /proc/$PPID/stat)
        trap 'n=$((n+1)); kill -USR1 $parent' INT; trap 'exit $((40+n))' USR1
        echo ready; while :; do :; done";
    fs::write(terminal.folder.path().join("count"), format!("sleep 0.3; {script}")).unwrap();
    terminal.press("\"$Q\" run x sh count\n", "ready");
    terminal.press("\x03", "status=41>");
}

#[test]
fn pager_reads_the_terminal_while_the_command_runs() {
    let fleet = used_fleet(1);
    let mut terminal = Terminal::open(&fleet);
    let pager = "sh -c 'read a; echo page $a; read key </dev/tty; echo got $key'";
    terminal.press(&format!("\"$Q\" run x yes | {pager}; echo first=$PIPESTATUS\n"), "page y");
    terminal.press("q\n", "first=141");
    assert!(terminal.screen().contains("got q"));
}

#[test]
#[ignore = "slow"]
fn suspended_command_resumes_or_ends_before_its_lock() {
    let fleet = used_fleet(1);
    let mut terminal = Terminal::open(&fleet);
    let job = "sh -c 'echo $$ >pids; echo $PPID >>pids; echo in $0; read a; exit $a'";
    terminal.press(&format!("\"$Q\" run x {job}\n"), "in sh");
    let [command, watcher] = read_pids(terminal.folder.path()).try_into().unwrap();
    // The watcher repeats a Ctrl-Z that it receives.
    eventually("the watcher to leave the group", LIMIT, || group(watcher) != group(command));
    terminal.press("\x1a", "status=148>");
    // The shell prompts once `quorumlock` has stopped, when the command could still read the next key.
    eventually("the command to stop", LIMIT, || process_state(command) == Some('T'));
    terminal.press("fg\n7\n", "status=7>");

    terminal.press(&format!("\"$Q\" run --ttl 4s x {job}\n"), "in sh");
    terminal.press("\x1a", "not renewed");
    assert!(run(&fleet, &["run", "x", "true"]).status.success());
    assert!(!is_running(read_pids(terminal.folder.path())[0]));
    terminal.press("fg\n", "status=70>");
}

#[test]
fn ctrl_z_that_reaches_the_watcher_stops_the_whole_job() {
    let fleet = used_fleet(1);
    let mut terminal = Terminal::open(&fleet);
    let job = "sh -c 'echo $$ >pids; echo $PPID >>pids; echo in $0; read a; exit $a'";
    terminal.press(&format!("\"$Q\" run x {job}\n"), "in sh");
    let [command, watcher] = read_pids(terminal.folder.path()).try_into().unwrap();

    // As if the key was pressed before the watcher left the group.
    signal(watcher, Signal::TSTP);
    terminal.press("", "status=148>");
    eventually("the command to stop", LIMIT, || process_state(command) == Some('T'));
    terminal.press("fg\n7\n", "status=7>");
}

#[test]
fn prompt_accepts_any_spelling_of_yes_and_reports_a_refusal() {
    let fleet = used_fleet(1);
    let _held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    let mut terminal = Terminal::open(&fleet);
    for command in ["fleet admit", "free job"] {
        terminal.press(&format!("\"$Q\" {command}\n"), "[y/N]");
        terminal.press("ok\n", "status=1>");
    }
    assert_eq!(terminal.screen().matches("nothing was changed").count(), 2);

    terminal.press("\"$Q\" free job\n", "[y/N]");
    terminal.press("Yes\n", "status=0>");
}

#[test]
fn drained_run_counts_unless_its_whole_group_is_signalled() {
    let script = "trap 'exit 0' INT TERM; echo started; until [ -e done ]; do sleep 0.1; done";
    let cron = "\"$Q\" cron --drain 1h job '* * * * * *' sh job";
    let usr1_to_witness = "until w=$(pgrep -P $! -f ^drain) && grep -q 'SigCgt.*[2367abef]..$' /proc/$w/status; \
        do sleep 0.1; done; kill -USR1 $w";
    for (start, stop, counts) in [
        ("\n", "\x03", false),
        (" &\n", "kill %1; wait %1\n", false),
        (" &\n", "kill $!; touch done; wait %1\n", true),
        (" &\n", "kill $(pgrep -s 0 -f 'sh jo[b]$'); wait %1\n", false),
        (" &\n", &format!("{usr1_to_witness}; kill $!; touch done; wait %1\n"), true),
    ] {
        let fleet = used_fleet(1);
        let mut terminal = Terminal::open(&fleet);
        fs::write(terminal.folder.path().join("job"), script).unwrap();
        terminal.press(&format!("{cron}{start}"), "started");
        terminal.press(stop, if stop == "\x03" { "status=130>" } else { "status=143>" });

        let is_recorded = fleet[0].keys().iter().any(|key| key.contains(":done:"));
        assert_eq!(is_recorded, counts, "{}", terminal.screen());
    }
}
