//! Servers and clients of the compared tools.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use octopii_bench::Outcome;

use super::ssh::{self, FAST_CIPHER, SSH_OPTIONS};
use crate::hosts::{Daemon, Host, Link, output};
use crate::process::octopii_command;
use crate::{cpu, memory};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Tool {
    Octopii,
    /// `octopii send FILE HOST:DIR`, which starts its receiver.
    OctopiiSsh,
    /// `octopii rsync -a` over ssh.
    OctopiiRsync,
    /// `octopii rsync -a` without a host.
    OctopiiLocal,
    RsyncLocal,
    RsyncDaemon,
    RsyncSsh,
    Scp,
    Syq,
    /// syq with verification of the content.
    SyqSha256,
}

/// Cost of one copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    pub(super) seconds: f64,
    /// Processor time of the whole machine.
    pub(super) cpu_seconds: f64,
    pub(super) sent_bytes: u64,
}

/// The servers of all tools. They store files in the same directory.
pub(super) struct Servers {
    octopii: Daemon,
    _others: [Daemon; 2],
    link: Link,
    dir: tempfile::TempDir,
    /// The option of ssh that selects it.
    cipher: &'static str,
    /// Whether each copy must upload Octopii.
    is_new_host: bool,
    /// Whether a copy names each entry of its directory, as a wildcard in a shell does.
    names_entries: bool,
}

impl Servers {
    pub(super) fn start(parent: &Path, link: Link) -> Outcome<Self> {
        let (dir, program) = (tempfile::tempdir_in(parent)?, octopii_command()?);
        let home = dir.path().display();
        let prepare = r#"mkdir there
            "$0" cluster init; "$0" cluster issue --id 2 --out receiver.pem"#;
        output(Command::new("sh").args(["-ec", prepare]).arg(&program).current_dir(&dir))?;
        let rsyncd = format!(
            "uid = root\ngid = root\nuse chroot = no\nreverse lookup = no\n[there]\npath = {home}/there\nread only = no\n"
        );
        std::fs::write(dir.path().join("rsyncd.conf"), rsyncd)?;
        ssh::create_keys(dir.path())?;
        let start = |program: &Path, args: &str| {
            let mut command = link.server().command(program);
            command
                .args(args.split(' '))
                .current_dir(&dir)
                .env("OCTOPII_STATE_DIR", dir.path().join("receiver"));
            Daemon::start(command.stderr(Stdio::null()))
        };
        let receive = format!(
            "recv there --tcp --existing replace --identity receiver.pem --bind {}:4700",
            link.server_ip
        );
        let octopii = start(&program, &receive)?;
        let others = [
            start("rsync".as_ref(), "--daemon --no-detach --config=rsyncd.conf")?,
            ssh::start_server(link.server(), dir.path(), dir.path())?,
        ];
        std::thread::sleep(Duration::from_millis(700));
        Ok(Self {
            octopii,
            _others: others,
            link,
            dir,
            cipher: FAST_CIPHER,
            is_new_host: false,
            names_entries: false,
        })
    }

    /// Leaves the choice of the cipher to ssh, as most users do.
    pub(super) fn with_default_cipher(self) -> Self {
        Self { cipher: "", ..self }
    }

    /// Makes each copy the first one to a host without Octopii.
    pub(super) fn without_octopii(self) -> Outcome<Self> {
        std::fs::remove_file(self.dir.path().join("bin/octopii"))?;
        Ok(Self { is_new_host: true, ..self })
    }

    /// Passes the entries of a directory as arguments to `send` or rsync over ssh.
    pub(super) fn naming_entries(self) -> Self {
        Self { names_entries: true, ..self }
    }

    /// Drops all UDP that arrives at the server from now on. Needs `nft`.
    pub(super) fn block_udp(&self) -> Outcome<()> {
        self.link.server().drop_udp("meta l4proto udp")
    }

    /// Returns the host of the servers.
    pub(super) fn host(&self) -> &Host {
        self.link.server()
    }

    fn inbox(&self) -> PathBuf {
        self.dir.path().join("there")
    }

    /// Copies a file or a directory durably, compares the copy, and removes it. The copy replaces
    /// `older`.
    pub(super) fn copy(&self, tool: Tool, source: &Path, older: Option<&Path>) -> Outcome<Cost> {
        let copy = self.inbox().join(source.file_name().ok_or("the source has no name")?);
        match older {
            Some(older) if older.is_dir() => {
                output(Command::new("cp").arg("-a").arg(older).arg(&copy))?;
            }
            // Octopii and rsync write a new file, so the link keeps its content.
            Some(older) => std::fs::hard_link(older, &copy)?,
            None => {}
        }
        output(Command::new("rm").arg("-rf").arg(self.dir.path().join(".cache/octopii")))?;

        let sync = || output(Command::new("sync").arg("-f").arg(self.inbox()));
        sync()?;
        let (sent, cpu, begun) = (self.link.sent_bytes()?, cpu::machine_seconds()?, Instant::now());
        output(&mut self.client(tool, source)?)?;
        sync()?;
        let (seconds, cpu_seconds) = (begun.elapsed().as_secs_f64(), cpu::machine_seconds()? - cpu);
        output(Command::new("diff").arg("-rq").arg(source).arg(&copy))?;
        if source.is_dir() {
            // ext4 creates files slowly for some seconds after others were removed.
            std::fs::rename(copy, tempfile::tempdir_in(&self.dir)?.keep().join("copy"))?;
        } else {
            std::fs::remove_file(copy)?;
        }
        Ok(Cost { seconds, cpu_seconds, sent_bytes: self.link.sent_bytes()? - sent })
    }

    /// Sends a file to `octopii recv`. Returns the processor time of the busiest thread on either
    /// side, in seconds.
    pub(super) fn busiest_thread(&self, source: &Path) -> Outcome<f64> {
        let before = cpu::seconds_by_thread(&self.octopii.id());
        let mut after = before.clone();
        let mut sender = self.client(Tool::Octopii, source)?.stdout(Stdio::null()).spawn()?;
        while sender.try_wait()?.is_none() {
            after.extend(cpu::seconds_by_thread(&sender.id().to_string()));
            std::thread::sleep(Duration::from_millis(10));
        }
        after.extend(cpu::seconds_by_thread(&self.octopii.id()));
        std::fs::remove_file(
            self.inbox().join(source.file_name().ok_or("the source has no name")?),
        )?;
        Ok(after
            .iter()
            .map(|(id, seconds)| seconds - before.get(id).unwrap_or(&0.0))
            .fold(0.0, f64::max))
    }

    fn client(&self, tool: Tool, source: &Path) -> Outcome<Command> {
        let ip = self.link.server_ip;
        let ssh_options = format!("{SSH_OPTIONS} {}", self.cipher);
        let upload = if self.is_new_host { "" } else { "--no-upload" };
        let over_ssh = match self.names_entries {
            true => format!(r#"-e 'ssh {ssh_options}' "$1"/* "{ip}:$PWD/there/${{1##*/}}/""#),
            false => format!(r#"-e 'ssh {ssh_options}' "$1" "{ip}:$PWD/there/""#),
        };
        let line = match tool {
            Tool::Octopii => {
                format!(r#"exec "$0" send --identity octopii-operator.pem "$1" {ip}:4700"#)
            }
            Tool::OctopiiSsh => format!(r#""$0" send {upload} {over_ssh}"#),
            Tool::OctopiiRsync => format!(r#""$0" rsync -a {over_ssh}"#),
            Tool::OctopiiLocal => r#"exec "$0" rsync -a "$1" there/"#.to_owned(),
            Tool::RsyncLocal => r#"exec rsync -a "$1" there/"#.to_owned(),
            Tool::RsyncDaemon => format!(r#"exec rsync -a "$1" rsync://{ip}/there/"#),
            Tool::RsyncSsh => format!("rsync -a {over_ssh}"),
            Tool::Syq | Tool::SyqSha256 => {
                let check =
                    if tool == Tool::Syq { "" } else { "--integrity-checking transfer=sha256" };
                format!(
                    r#"SYQ_NO_UPDATE_CHECK=1 syq rsync -a {check} --rsync-path "$(command -v syq)" \
                       -e 'ssh {ssh_options}' "$1" "{ip}:$PWD/there/""#
                )
            }
            Tool::Scp => format!(r#"scp -qr {ssh_options} "$1" "{ip}:$PWD/there/""#),
        };
        let mut command = self.link.client().command("sh");
        command.args(["-c", &line]).arg(octopii_command()?).arg(source);
        command.env("HOME", self.dir.path());
        command.current_dir(&self.dir).env("OCTOPII_STATE_DIR", self.dir.path().join("sender"));
        Ok(command)
    }

    /// Returns the peak resident memory of `octopii recv` in MiB.
    pub(super) fn receiver_peak_mib(&self) -> Outcome<u64> {
        Ok(memory::peak_kib(&self.octopii.id())? >> 10)
    }
}
