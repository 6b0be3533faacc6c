//! Chooses the version to which `release undo` takes the hosts.
//!
//! The target is the one content that every host either runs already, or has as its previous
//! version. A host that a rollback has moved has no previous version, so a repeated command can
//! only complete that rollback. Everything else needs the user's choice.

use std::fmt;
use std::str::FromStr;

use octopii_files::internal::direct::{HostState, HostVersion};
use octopii_transfer::Digest;
use octopii_transfer::internal::Content;

/// Hexadecimal digits of a printed digest, and the fewest of a typed one.
const SHORT_DIGEST: usize = 12;

/// The value of `--to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionName {
    /// The hosts that have this number must agree on its content.
    Number(u64),
    /// The beginning of the digest of the content.
    Digest(String),
}

/// Why the hosts have no target. Each `usize` is the position of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoTarget {
    /// All hosts are at the target of their latest rollback.
    AlreadyUndone {
        left: Option<Content>,
    },
    /// Some hosts have rolled back to this content, which is not the previous one of the others.
    Unfinished(Content),
    /// The previous version of this host has been withdrawn.
    Withdrawn(usize, Content),
    /// This host has received a version that no host runs.
    NotDeployed(usize, u64),
    NoPrevious(usize),
    Disagreement,
    /// No host has the named version.
    Unknown,
    /// The name stands for these contents.
    Ambiguous(Vec<Content>),
}

/// Returns the beginning of the digest, as `--to` takes it.
pub fn short_digest(content: &Content) -> String {
    Digest(content.digest).to_string()[..SHORT_DIGEST].to_owned()
}

/// Returns the target of an undo without `--to`.
pub(super) fn choose(hosts: &[&HostState]) -> Result<Content, NoTarget> {
    let proposed = distinct(hosts.iter().filter_map(|host| proposal(host)));
    let is_shared = |content: &Content| {
        hosts.iter().all(|host| runs(host, content) || proposal(host) == Some(*content))
    };
    let shared: Vec<_> = proposed.into_iter().filter(is_shared).collect();

    if let [target] = shared[..] {
        if hosts.iter().all(|host| runs(host, &target)) {
            let left = hosts.iter().find_map(|host| host.get(*host.withdrawn.last()?));
            return Err(NoTarget::AlreadyUndone { left: left.map(|left| left.content) });
        }
        // If a host already runs the target, or has begun a rollback to it, the target is clear.
        // An abandoned upload then does not matter.
        if hosts.iter().any(|host| rollback_target(host) == Some(target) || runs(host, &target)) {
            return Ok(target);
        }
    }
    if let Some(refusal) = find_undeployed(hosts, &shared) {
        return Err(refusal);
    }
    match shared[..] {
        [target] => Ok(target),
        _ => Err(explain(hosts)),
    }
}

/// Returns the content that the user has named.
pub(super) fn resolve(hosts: &[&HostState], name: &VersionName) -> Result<Content, NoTarget> {
    let is_named = |kept: &&HostVersion| match name {
        VersionName::Number(version) => kept.version == *version,
        VersionName::Digest(start) => Digest(kept.content.digest).to_string().starts_with(start),
    };
    let named = hosts.iter().flat_map(|host| &host.versions).filter(is_named);
    let named = distinct(named.map(|kept| kept.content));
    match named[..] {
        [] => Err(NoTarget::Unknown),
        [content] => Ok(content),
        _ => Err(NoTarget::Ambiguous(named)),
    }
}

/// Returns whether a host is at this content, and its command has succeeded.
pub(super) fn runs(host: &HostState, content: &Content) -> bool {
    host.is_ready && host.current().is_some_and(|current| current.content == *content)
}

/// Returns where this host alone would go.
fn proposal(host: &HostState) -> Option<Content> {
    if host.rollback_target.is_some() {
        return rollback_target(host);
    }
    let previous = previous(host)?;
    (!is_withdrawn(host, previous)).then_some(previous.content)
}

fn rollback_target(host: &HostState) -> Option<Content> {
    Some(host.get(host.rollback_target?)?.content)
}

fn previous(host: &HostState) -> Option<HostVersion> {
    host.linked?;
    let current = host.current().map(|current| current.content);
    host.last_good.iter().copied().find(|good| Some(good.content) != current)
}

/// A higher number shows a rollback without a record: by 0.1.6, or by sending the earlier build.
fn is_withdrawn(host: &HostState, kept: HostVersion) -> bool {
    host.withdrawn.contains(&kept.version) || Some(kept.version) > host.linked
}

/// Finds the trace of a deployment that has switched none of these hosts. The user wants to undo
/// that one, and not the healthy one before it. A deployment of one of the `targets` is no such
/// trace, but an attempt to roll back.
fn find_undeployed(hosts: &[&HostState], targets: &[Content]) -> Option<NoTarget> {
    let current = distinct(hosts.iter().filter_map(|host| Some(host.current()?.content)));
    hosts.iter().enumerate().find_map(|(at, host)| {
        let waiting = host.get(host.waiting?)?;
        let is_known = current.contains(&waiting.content) || targets.contains(&waiting.content);
        (!is_known).then_some(NoTarget::NotDeployed(at, waiting.version))
    })
}

/// Returns why the hosts share no target.
fn explain(hosts: &[&HostState]) -> NoTarget {
    match distinct(hosts.iter().filter_map(|host| rollback_target(host)))[..] {
        [] => {}
        [begun] => return NoTarget::Unfinished(begun),
        _ => return NoTarget::Disagreement,
    }
    for (at, host) in hosts.iter().enumerate() {
        match previous(host) {
            None => return NoTarget::NoPrevious(at),
            Some(kept) if is_withdrawn(host, kept) => return NoTarget::Withdrawn(at, kept.content),
            Some(_) => {}
        }
    }
    NoTarget::Disagreement
}

fn distinct(contents: impl Iterator<Item = Content>) -> Vec<Content> {
    let mut found = Vec::new();
    for content in contents {
        if !found.contains(&content) {
            found.push(content);
        }
    }
    found
}

impl FromStr for VersionName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let has_digest_length = (SHORT_DIGEST..=64).contains(&text.len());
        if has_digest_length && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::Digest(text.to_ascii_lowercase()));
        }
        text.parse().map(Self::Number).map_err(|_| {
            format!(
                "it should be the number of a version, or the {SHORT_DIGEST} digits of its digest \
                 that `octopii release status` shows"
            )
        })
    }
}

impl fmt::Display for VersionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(version) => version.fmt(f),
            Self::Digest(start) => start.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::NoTarget::*;
    use super::*;

    fn content(letter: char) -> Content {
        Content { digest: [letter as u8; 32], files: 1, bytes: 1 }
    }

    /// Builds a host from its versions, such as `1a< 2b*`: the number, the content, and marks.
    ///
    /// `*` is current, and `!` too but with a failed command. `<` is the last good version beside
    /// the current one. `+` waits for its switch, `r` is the target of a rollback, and `w` is
    /// withdrawn.
    fn host(text: &str) -> HostState {
        let mut host = HostState::default();
        for word in text.split(' ') {
            let version = word[..1].parse().unwrap();
            let kept = HostVersion { version, content: content(word.chars().nth(1).unwrap()) };
            host.versions.push(kept);
            for mark in word[2..].chars() {
                match mark {
                    '*' => {
                        host.linked = Some(version);
                        host.is_ready = true;
                        host.last_good.insert(0, kept);
                    }
                    '!' => host.linked = Some(version),
                    '<' => host.last_good.push(kept),
                    '+' => host.waiting = Some(version),
                    'r' => host.rollback_target = Some(version),
                    'w' => host.withdrawn.push(version),
                    _ => panic!("{word}"),
                }
            }
        }
        host
    }

    #[test]
    fn target_is_what_every_host_runs_or_ran_before() {
        let [a, b, c] = ['a', 'b', 'c'].map(content);
        let table: &[(&str, &[&str], Result<Content, NoTarget>)] = &[
            ("a whole deployment", &["1a 2b< 3c*", "1a 2b< 3c*"], Ok(b)),
            ("other numbers", &["1a< 2b*", "4a< 7b*"], Ok(a)),
            ("a halted rollout", &["1a 2b< 3c*", "1a< 2b* 3c+"], Ok(b)),
            ("a failed canary", &["1a 2b< 3c!", "1a< 2b* 3c+"], Ok(b)),
            ("the canary is left out", &["1a< 2b* 3c+", "1a< 2b* 3c+"], Err(NotDeployed(0, 3))),
            ("the same with a kept build", &["1a+ 2b< 3c*"], Err(NotDeployed(0, 1))),
            ("a failed attempt to send the old build", &["1a<+ 2b*"], Ok(a)),
            ("a repair whose command has failed", &["2b< 1a< 3b!", "1a< 2b*"], Ok(a)),
            ("the same build twice", &["1a 2b< 3b*"], Err(NoPrevious(0))),
            ("a canary after an abandoned rollout", &["1a< 2bw 3c*", "1a* 2b+"], Ok(a)),
            ("the canary has not moved", &["1a 2b! 3c+", "1a< 2b* 3c+"], Err(NotDeployed(0, 3))),
            ("half an undo", &["1a 2b*r 3c<w", "1a 2b< 3c*"], Ok(b)),
            ("an undo whose command has failed", &["1a 2b!r 3c<w", "1a 2b!r 3c<w"], Ok(b)),
            ("the same after a halt", &["1a 2b!r 3c<w", "1a< 2b* 3c+"], Ok(b)),
            ("an undo before the link has moved", &["1a 2br 3c!w", "1a 2b< 3c*"], Ok(b)),
            ("half an undo with --to", &["1a*r 2b 3c<w", "1a 2b< 3c*"], Err(Unfinished(a))),
            ("a second undo", &["1a 2b*r 3c<w"], Err(AlreadyUndone { left: Some(c) })),
            (
                "a second undo after a halt",
                &["1a 2b*r 3cw", "1a< 2b* 3c+"],
                Err(AlreadyUndone { left: Some(c) }),
            ),
            ("a rollback without a record", &["1a 2b* 3c<"], Err(Withdrawn(0, c))),
            ("a deployment after a failed undo", &["1a 2b<w 3c*"], Err(Withdrawn(0, b))),
            ("a new host", &["1a< 2b*", "2b*"], Err(NoPrevious(1))),
            ("a host has missed a version", &["1a 2b< 3c*", "1a< 3c*"], Err(Disagreement)),
            ("equal numbers", &["1a< 2c*", "1b< 2c*"], Err(Disagreement)),
            ("the target has failed on a host", &["1a 2b< 3c!", "1a< 2b!"], Err(Disagreement)),
            ("opposite orders", &["1a< 2b*", "1b< 2a*"], Err(Disagreement)),
        ];
        for (case, hosts, expected) in table {
            let hosts: Vec<_> = hosts.iter().map(|text| host(text)).collect();
            assert_eq!(choose(&Vec::from_iter(&hosts)), *expected, "{case}");
        }
    }

    #[test]
    fn a_name_stands_for_one_content() {
        let [a, b, c] = ['a', 'b', 'c'].map(content);
        let hosts = [host("1a 2b*"), host("2c 3a 4b*")];
        for (name, expected) in [
            ("1", Ok(a)),
            ("2", Err(Ambiguous(vec![b, c]))),
            ("5", Err(Unknown)),
            // This digest has only decimal digits.
            (&short_digest(&c), Ok(c)),
            ("ABCDEFABCDEF", Err(Unknown)),
        ] {
            assert_eq!(
                resolve(&Vec::from_iter(&hosts), &name.parse().unwrap()),
                expected,
                "{name}"
            );
        }
        assert!("abc".parse::<VersionName>().is_err());
    }
}
