//! A real sshd on a host, and the login to it.

use std::path::Path;
use std::process::{Command, Stdio};

use octopii_bench::Outcome;

use crate::hosts::{Daemon, Host, output};
use crate::process::octopii_command;

/// The fastest cipher on processors with AES instructions.
pub(super) const FAST_CIPHER: &str = "-c aes128-gcm@openssh.com";

/// Options for a client in the directory of the keys.
pub(super) const SSH_OPTIONS: &str = "-F none -i user -o StrictHostKeyChecking=no \
                                      -o UserKnownHostsFile=/dev/null -o BatchMode=yes";

/// Creates the keys of the hosts and of the user in `dir`.
pub(super) fn create_keys(dir: &Path) -> Outcome<()> {
    let line =
        "mkdir -p /run/sshd; for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done";
    output(Command::new("sh").args(["-ec", line]).current_dir(dir)).map(drop)
}

/// Starts sshd with the keys in `keys`. Its logins get the directory `home`, and find `octopii` in
/// its `bin`.
pub(super) fn start_server(host: &Host, keys: &Path, home: &Path) -> Outcome<Daemon> {
    std::fs::create_dir_all(home.join("bin"))?;
    std::os::unix::fs::symlink(octopii_command()?, home.join("bin/octopii"))?;

    let file = home.join("sshd.conf");
    let keys = keys.display();
    let home = home.display();
    let settings = format!(
        "HostKey {keys}/host\nAuthorizedKeysFile {keys}/user.pub\nStrictModes no\nUsePAM no\nPidFile none\n\
         SetEnv HOME={home} PATH={home}/bin:/usr/bin:/bin\nSubsystem sftp internal-sftp\n"
    );
    std::fs::write(&file, settings)?;
    // sshd requires an absolute path to itself.
    Daemon::start(
        host.command("/usr/sbin/sshd").args(["-D", "-e", "-f"]).arg(file).stderr(Stdio::null()),
    )
}
