//! Addresses of the form `[user@]host:path`.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A path on a host that ssh reaches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPath {
    /// `None` leaves the choice to ssh.
    pub user: Option<String>,
    /// A name, or an IP address without brackets.
    pub host: String,
    /// The path as typed. It is empty for the directory of the login.
    pub path: PathBuf,
}

impl HostPath {
    /// Returns `None` if the text has another form. The caller has ruled out peers and local files.
    pub fn parse(typed: &OsStr) -> Result<Option<Self>, String> {
        let Some((login, path)) = split(typed.as_bytes()) else { return Ok(None) };
        let (user, host) =
            login.rsplit_once('@').map_or((None, login), |(user, host)| (Some(user), host));
        let shown = typed.display();
        // ssh would read it as an option.
        if login.starts_with('-') || host.trim_start_matches('[').starts_with('-') {
            return Err(format!("{shown}: the name of a host or user cannot begin with -"));
        }
        // ssh inserts both names into the shell commands of its configuration.
        let consists_of = |name: &str, others: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || others.contains(c))
        };
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_host =
            bracketed.map_or(consists_of(host, "._-+"), |host| consists_of(host, "._-:%"));
        if !is_host || !user.is_none_or(|user| consists_of(user, "._-+@\\")) {
            return Ok(None);
        }
        let first = path.split(|byte| *byte == b':').next().unwrap_or_default();
        if !first.is_empty() && first.iter().all(u8::is_ascii_digit) {
            return Err(format!(
                "{shown} is ambiguous, because the number after the colon could be a port or a \
                 path: write HOST:PORT for an Octopii peer, write {login}:./{} for a path, or use \
                 -e 'ssh -p PORT' to set the ssh port",
                path.escape_ascii()
            ));
        }
        if path.starts_with(b"//") {
            return Err(format!("{shown} is a URL: write [user@]host:path for ssh"));
        }
        if matches!(path, [b'~', next, ..] if *next != b'/') {
            return Err(format!(
                "{shown}: ~USER is not expanded (only ~/ is); write the whole path"
            ));
        }
        let user = user.map(str::to_owned);
        let host = bracketed.unwrap_or(host).to_owned();
        Ok(Some(Self { user, host, path: OsStr::from_bytes(path).into() }))
    }

    /// Returns the argument for ssh.
    pub fn login(&self) -> String {
        self.user.as_ref().map_or_else(|| self.host.clone(), |user| format!("{user}@{}", self.host))
    }
}

/// Returns whether a typed path ends with this name. A slash or a dot behind the name asks for a
/// directory.
pub(crate) fn names_file(typed: &OsStr, name: &OsStr) -> bool {
    typed.as_bytes().rsplit(|byte| *byte == b'/').next() == Some(name.as_bytes())
}

/// Splits at the first colon outside brackets.
fn split(typed: &[u8]) -> Option<(&str, &[u8])> {
    let mut in_brackets = false;
    let at = typed.iter().position(|byte| {
        in_brackets = *byte == b'[' || (in_brackets && *byte != b']');
        *byte == b':' && !in_brackets
    })?;
    Some((std::str::from_utf8(&typed[..at]).ok()?, &typed[at + 1..]))
}

impl fmt::Display for HostPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.host.contains([':', '%']) {
            true => write!(f, "[{}]:{}", self.host, self.path.display()),
            false => write!(f, "{}:{}", self.host, self.path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(typed: &str) -> Result<Option<HostPath>, String> {
        HostPath::parse(typed.as_ref())
    }

    #[test]
    fn logins_and_paths_are_split() {
        for (typed, login, path) in [
            ("web1:", "web1", ""),
            ("web1:~", "web1", "~"),
            ("web1:~/x", "web1", "~/x"),
            ("web1:./2024", "web1", "./2024"),
            ("web1:2024/a", "web1", "2024/a"),
            ("deploy@10.0.0.1:/srv/a:b@c", "deploy@10.0.0.1", "/srv/a:b@c"),
            ("ann@example.com@web1:[x", "ann@example.com@web1", "[x"),
            ("[::1]:dir", "::1", "dir"),
            ("ann@[fe80::1%eth0]:$(x) 'y'", "ann@fe80::1%eth0", "$(x) 'y'"),
        ] {
            let parsed = parse(typed).unwrap().unwrap();
            assert_eq!((parsed.login().as_str(), parsed.path.to_str().unwrap()), (login, path));
            assert_eq!(parsed.to_string(), typed);
        }
    }

    #[test]
    fn other_texts_are_no_addresses() {
        for typed in [
            "web1", ":dir", "./a:b", "/a:b", "a b:c", "$(x):y", "`x`@a:b", "@a:b", "a@:b",
            "[::1:x", "[]:x",
        ] {
            assert_eq!(parse(typed), Ok(None), "{typed}");
        }
    }

    #[test]
    fn options_ports_and_urls_are_refused() {
        for (typed, hint) in [
            ("-oProxyCommand=x:dir", "begin with -"),
            ("ann@-v:dir", "begin with -"),
            ("-l@web1:dir", "begin with -"),
            ("[-v]:dir", "begin with -"),
            ("ann@web1:2222", "ann@web1:./2222"),
            ("web1:99999:logs", "HOST:PORT"),
            ("ssh://web1/srv", "URL"),
            ("web1:~ann/x", "whole path"),
        ] {
            let error = parse(typed).unwrap_err();
            assert!(error.contains(hint), "{typed}: {error}");
        }
    }
}
