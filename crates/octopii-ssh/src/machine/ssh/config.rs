//! What OpenSSH will do for a host, as `ssh -G` prints it.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use data_encoding::BASE64;
use octopii_transfer::display_text;
use tokio::process::Command;
use tokio::time::sleep;

use crate::event::{Event, EventCallback};
use crate::foreign_messages;
use crate::machine::login::SshHostConfig;
use crate::paths::shell::expand_home;

/// Settings for interactive logins, with the value that turns each off. An old ssh refuses a
/// setting that it does not know, and does not print it either.
const INTERACTIVE: [(&str, &str); 4] = [
    ("remotecommand", "none"),
    ("sessiontype", "default"),
    ("stdinnull", "no"),
    ("forkafterauthentication", "no"),
];

/// Interval at which the messages of a slow `ssh -G` are shown. The login repeats those of a quick
/// one.
const SHOW_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes at the start of a key's file that reach to the end of its type, and not to its secret.
const KEY_HEADER: u64 = 215;

/// Runs `ssh -G`. Cancel-safe.
pub(super) async fn read(
    ssh: std::process::Command,
    login: &str,
    events: &EventCallback,
) -> io::Result<SshHostConfig> {
    // `Match exec` can ask the user to open a link, or leave a tunnel running. At a pipe, that
    // tunnel would keep us waiting, or die at its next message.
    let messages = tempfile::tempfile().ok();
    let stderr = messages.as_ref().map(File::try_clone).transpose()?;

    let mut ssh = Command::from(ssh);
    ssh.args(["-G", login]).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let running = ssh.stderr(stderr.map_or_else(Stdio::null, Stdio::from)).spawn()?;
    tokio::select! {
        output = running.wait_with_output() => {
            Ok(SshHostConfig::parse(&String::from_utf8_lossy(&output?.stdout)))
        }
        Some(Err(error)) = async { Some(show(messages?, login, events).await) } => Err(error),
    }
}

/// Shows what is appended to the file of `messages`, until the future is dropped.
async fn show(messages: File, login: &str, events: &EventCallback) -> io::Result<()> {
    let mut text = vec![0; 16 << 10];
    let mut offset = 0;
    loop {
        sleep(SHOW_INTERVAL).await;
        let len = messages.read_at(&mut text, offset)?;
        offset += len as u64;
        for line in String::from_utf8_lossy(&text[..len]).lines() {
            if !foreign_messages::is_missing_terminal(line) {
                events(Event::Output { login, line: &format!(" {}", display_text(line)) });
            }
        }
    }
}

impl SshHostConfig {
    fn parse(printed: &str) -> Self {
        let values =
            |key| printed.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '));
        let value = |key| values(key).next();
        let host_name = value("hostname");
        let connect_seconds = value("connecttimeout").and_then(|time| time.parse().ok());
        // This misses a jump host behind a forwarded port, or behind a shared connection that was
        // opened with other options. The host then sends its hole-punching packets to that host.
        let proxy = ["proxyjump", "proxycommand"]
            .into_iter()
            .find_map(|key| value(key).filter(|proxy| *proxy != "none"));
        let is_on = |(key, off): &(&'static str, &str)| value(key).is_some_and(|it| it != *off);
        Self {
            host_name: host_name.map(str::to_owned),
            persists: value("controlpersist").is_some_and(|time| time != "no"),
            is_direct: host_name.is_some() && proxy.is_none(),
            proxy: proxy.map(|proxy| proxy.replace("%h", host_name.unwrap_or_default())),
            jump_hosts: value("proxyjump").filter(|hosts| *hosts != "none").map(str::to_owned),
            connect_timeout: connect_seconds.map(Duration::from_secs),
            overrides: INTERACTIVE.into_iter().filter(is_on).collect(),
            // OpenSSH 8.5 has renamed this setting.
            is_old_version: value("pubkeyacceptedkeytypes").is_some(),
            adds_keys_to_agent: value("addkeystoagent").is_some_and(|it| it != "false"),
            has_security_key: values("identityfile").any(is_security_key),
            prints_errors: value("loglevel").is_some_and(|it| !["SILENT", "QUIET"].contains(&it)),
            // HPN-SSH can turn its cipher off after the login.
            encrypts: value("ciphers").is_some() && value("noneswitch") != Some("yes"),
        }
    }
}

/// Returns whether a file stands for a FIDO key. The type precedes the encrypted part.
fn is_security_key(path: &str) -> bool {
    let read = || {
        // Reading a pipe would take the key away from ssh.
        let path = expand_home(path.as_ref()).ok().filter(|path| path.is_file())?;
        let text = io::read_to_string(File::open(path).ok()?.take(KEY_HEADER)).ok()?;
        let encoded: String = text.lines().skip(1).collect();
        BASE64.decode(&encoded.as_bytes()[..encoded.len() / 4 * 4]).ok()
    };
    let header = read().unwrap_or_default();
    ["sk-ssh-", "sk-ecdsa-"].iter().any(|kind| String::from_utf8_lossy(&header).contains(kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_that_lists_its_ciphers_is_known_to_encrypt() {
        for (printed, encrypts) in [
            ("hostname web1\nciphers aes128-ctr\n", true),
            ("ciphers aes128-ctr\nnoneswitch yes\n", false),
            ("usage: ssh host command\n", false),
        ] {
            assert_eq!(SshHostConfig::parse(printed).encrypts, encrypts, "{printed}");
        }
    }

    #[test]
    fn only_a_known_configuration_without_a_proxy_is_direct() {
        for (printed, is_direct) in [
            ("user ann\nhostname web1\nproxyusefdpass no\n", true),
            ("hostname web1\nproxycommand none\n", true),
            ("hostname web1\nproxyjump gate\n", false),
            ("hostname web1\nproxycommand nc %h %p\n", false),
            ("usage: ssh host command\n", false),
        ] {
            assert_eq!(SshHostConfig::parse(printed).is_direct, is_direct, "{printed}");
        }
    }

    #[test]
    fn only_settings_that_ssh_knows_and_uses_are_turned_off() {
        assert_eq!(SshHostConfig::parse("hostname web1\nstdinnull no\n").overrides, []);
        let printed = "remotecommand tmux attach\nsessiontype default\n";
        assert_eq!(SshHostConfig::parse(printed).overrides, [("remotecommand", "none")]);
    }

    #[test]
    fn security_key_is_recognized_with_and_without_a_passphrase() {
        let field = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
        let plain = [field(b"none"), field(b"none"), field(b"")].concat();
        let locked = [field(b"aes256-gcm@openssh.com"), field(b"bcrypt"), field(&[7; 24])].concat();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        for protection in [plain, locked] {
            for (kind, expected) in [
                ("sk-ssh-ed25519@openssh.com", true),
                ("sk-ecdsa-sha2-nistp256@openssh.com", true),
                ("ssh-ed25519", false),
            ] {
                let public = field(&[field(kind.as_bytes()), field(&[1; 200])].concat());
                let key = [b"openssh-key-v1\0", &protection[..], &[0, 0, 0, 1], &public].concat();
                let encoded = BASE64.encode(&key).into_bytes();
                let lines = encoded.chunks(70).collect::<Vec<_>>().join(&b'\n');
                let header = ["-----BEGIN OPENSSH", " PRIVATE KEY-----\n"].concat();
                std::fs::write(&path, [header.as_bytes(), &lines].concat()).unwrap();

                let printed = format!("identityfile missing\nidentityfile {}\n", path.display());
                assert_eq!(SshHostConfig::parse(&printed).has_security_key, expected, "{kind}");
            }
        }
    }
}
