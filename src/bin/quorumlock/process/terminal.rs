//! Controls the terminal's foreground process group.

use std::{fs::File, io};

use rustix::{
    process::{Pid, getpgrp},
    termios::{tcgetpgrp, tcsetpgrp},
};

/// Makes `to` the foreground group if this process is in the foreground. Returns whether it was.
pub(crate) fn hand_over(to: Pid) -> io::Result<bool> {
    let terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let is_ours = tcgetpgrp(&terminal)? == getpgrp();
    if is_ours {
        tcsetpgrp(&terminal, to)?;
    }
    Ok(is_ours)
}
