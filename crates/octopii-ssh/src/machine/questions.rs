//! Finds out whether ssh waits for a person. It says so on none of its streams.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Maximum number of processes of one login that are examined.
const MAX_PROCESSES: usize = 64;

pub(crate) fn has_terminal() -> bool {
    fs::File::open("/dev/tty").is_ok()
}

/// Returns whether there is a terminal or a screen for questions.
pub(crate) fn can_reach_person() -> bool {
    let screens = ["SSH_ASKPASS", "DISPLAY", "WAYLAND_DISPLAY"].map(std::env::var_os);
    screens.iter().any(Option::is_some) || has_terminal()
}

/// Returns whether the process `login`, or one below it, is asking the user. It is if it has opened
/// the terminal, or is an askpass program. Fails without `/proc`, and behind sudo.
pub(super) fn is_open(login: u32) -> io::Result<bool> {
    for pid in process_tree(login)? {
        let process = Path::new("/proc").join(pid.to_string());
        if has_opened_terminal(&process)? || (pid != login && is_askpass(&process)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the process `login`, and then all processes below it.
///
/// Each login asks ten times a second, which is too often for a `ProcessTree` of the whole machine.
pub(super) fn process_tree(login: u32) -> io::Result<Vec<u32>> {
    let mut found = vec![login];
    for examined in 0..MAX_PROCESSES {
        let Some(pid) = found.get(examined) else { return Ok(found) };
        match fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")) {
            Ok(children) => found.extend(children.split_whitespace().flat_map(str::parse::<u32>)),
            // It has just ended.
            Err(e) if examined > 0 && e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    Err(io::Error::other("the login has too many processes"))
}

pub(super) fn is_ssh(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"ssh\n")
}

/// Returns whether a process listens on a Unix socket, as ssh does when it shares its connection.
pub(super) fn is_listening(pid: u32) -> io::Result<bool> {
    const ACCEPTS_CONNECTIONS: &str = "00010000";
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let files: Vec<_> = descriptors.filter_map(|it| fs::read_link(it.path()).ok()).collect();
    let is_own_listener = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, _, _, ACCEPTS_CONNECTIONS, _, _, inode, ..] => {
            files.contains(&format!("socket:[{inode}]").into())
        }
        _ => false,
    };
    let sockets = fs::read(format!("/proc/{pid}/net/unix"))?;
    Ok(String::from_utf8_lossy(&sockets).lines().any(is_own_listener))
}

/// ssh, sudo and their like open this name for one question, and close it after the answer.
fn has_opened_terminal(process: &Path) -> io::Result<bool> {
    let descriptors = fs::read_dir(process.join("fd"))?.flatten();
    let mut files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    Ok(files.any(|file| file == Path::new("/dev/tty")))
}

fn is_askpass(process: &Path) -> io::Result<bool> {
    let chosen = std::env::var_os("SSH_ASKPASS");
    let is_program = |word: &[u8]| {
        chosen.as_deref() == Some(OsStr::from_bytes(word)) || word.ends_with(b"askpass")
    };
    // The first word of a script is its interpreter.
    let words = fs::read(process.join("cmdline"))?;
    Ok(words.split(|byte| *byte == 0).take(3).any(is_program))
}
