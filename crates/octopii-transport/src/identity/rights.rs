//! The rights of a client. Certificates and HTTP tokens share this check.
//!
//! Rights never change, so the node that gets a request checks them. The store checks the rest when
//! it applies the command: the owner of a lease, and for a token its revocation and copies. Rights
//! travel beside the role, on `Connection` and `Context`, because `PeerIdentity` cannot get a
//! field. Without limits they are an empty `Option`.
//!
//! A node refuses a right that it does not know.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::UNIX_EPOCH;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::{IdentityError, PeerRole};

/// The characters that the text form escapes. Issued certificates depend on this set.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-').remove(b':');

/// Permissions of a certificate with the role `client`, or of an HTTP token. The default is
/// unrestricted. Cloning is cheap.
///
/// If the cluster replicates a state machine of the application, a client with prefixes can neither
/// propose nor query. A client that may propose can then use and revoke every lease, including those
/// of other clients.
///
/// ```
/// use octopii_transport::{Right, Rights};
///
/// let rights = Rights::default().with_prefix("app/").read_only();
/// assert_eq!(rights.to_string(), "prefix=app/,read-only");
/// assert!(rights.check(Right::Write).is_err());
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights(Option<Arc<Limits>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Limits {
    prefixes: Vec<Vec<u8>>,
    followed: Vec<String>,
    published: Vec<String>,
    is_read_only: bool,
    allows_calls: bool,
    allows_files: bool,
    expires: Option<u64>,
    lifetime: Option<u64>,
    /// No certificate has this limit, which permits nothing.
    is_removed: bool,
}

/// Something that [`Rights`] can permit. The role of the caller must permit it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Right {
    /// Nothing beyond a connection. Every certificate has this permission.
    Connect,
    /// Changes of the replicated state.
    Write,
    /// Calls to the methods of an application, and messages.
    Call,
    /// Sending files and directories.
    SendFiles,
    /// Listing and fetching shared files.
    FetchFiles,
    /// Only for unrestricted certificates.
    Unlimited,
}

/// The permissions of a certificate do not allow a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Denied {
    request: &'static str,
    rights: Rights,
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { request, rights } = self;
        if rights.is_removed() {
            return f.write_str(
                "this identity belongs to a node that has been removed from the cluster: use \
                 another identity, or add the node again with `octopii cluster add`",
            );
        }
        write!(f, "the certificate does not permit {request}: its permissions are {rights}")
    }
}

impl Rights {
    /// Maximum length of the text form in a certificate, in bytes.
    pub const MAX_TEXT: usize = 1024;

    /// Permits the keys that begin with `prefix`. Once a prefix is set, other keys, calls and files
    /// are denied. The lock `NAME` counts as the key `locks/NAME`. To permit the locks under
    /// `app/`, add `locks/app/` too: unlike `--prefix`, this method does not add it.
    #[must_use]
    pub fn with_prefix(self, prefix: impl Into<Vec<u8>>) -> Self {
        self.change(|limits| limits.prefixes.push(prefix.into()))
    }

    /// Permits reading and following the release `name`, or all releases for `*`. Like a prefix,
    /// this denies everything that is not named.
    #[must_use]
    pub fn with_follow(self, name: impl Into<String>) -> Self {
        self.change(|limits| limits.followed.push(name.into()))
    }

    /// Like [`with_follow`](Self::with_follow), and also permits changes of the release. No other
    /// client can change it.
    #[must_use]
    pub fn with_publish(self, name: impl Into<String>) -> Self {
        self.change(|limits| limits.published.push(name.into()))
    }

    /// Denies writes, calls and sending files.
    #[must_use]
    pub fn read_only(self) -> Self {
        self.change(|limits| limits.is_read_only = true)
    }

    /// Permits calls and messages in spite of the other restrictions. A handler can use every key.
    #[must_use]
    pub fn with_calls(self) -> Self {
        self.change(|limits| limits.allows_calls = true)
    }

    /// Permits files in spite of prefixes. [`read_only`](Self::read_only) still denies sending
    /// them.
    #[must_use]
    pub fn with_files(self) -> Self {
        self.change(|limits| limits.allows_files = true)
    }

    /// Sets the expiry: the certificate expires after this time, in seconds since 1970.
    #[must_use]
    pub fn until(self, expires: u64) -> Self {
        self.change(|limits| limits.expires = Some(expires))
    }

    /// Sets the lifetime: the number of seconds from the time of issue to the
    /// [expiry](Self::until). Expiry warnings then start only in the last quarter of the lifetime.
    #[must_use]
    pub fn with_lifetime(self, seconds: u64) -> Self {
        self.change(|limits| limits.lifetime = Some(seconds))
    }

    /// Returns whether these permissions differ from the default.
    pub fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether these rights name neither a prefix nor a release.
    #[doc(hidden)]
    pub fn has_all_keys(&self) -> bool {
        self.prefixes().is_empty() && !self.names_releases() && !self.is_removed()
    }

    /// Returns whether these rights name a release.
    #[doc(hidden)]
    pub fn names_releases(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|limits| !(limits.followed.is_empty() && limits.published.is_empty()))
    }

    /// Fails unless these rights include reading the release `name`. To `follow` it also writes to
    /// the log.
    #[doc(hidden)]
    pub fn check_release(&self, name: &str, follows: bool) -> Result<(), Denied> {
        let is_named = self
            .0
            .as_ref()
            .is_some_and(|it| covers(&it.followed, name) || covers(&it.published, name));
        let is_implied = self.has_all_keys() && (!follows || self.check(Right::Write).is_ok());
        let request = if follows { "following this release" } else { "reading this release" };
        self.require(is_named || is_implied, request)
    }

    /// Fails unless these rights can see a list of the releases that they permit.
    #[doc(hidden)]
    pub fn check_release_list(&self) -> Result<(), Denied> {
        self.require(!self.is_removed(), "listing releases")
    }

    /// Returns whether these rights name the release for changes.
    #[doc(hidden)]
    pub fn publishes(&self, name: &str) -> bool {
        self.0
            .as_ref()
            .is_some_and(|limits| !limits.is_read_only && covers(&limits.published, name))
    }

    /// Returns the prefixes. Without any, all keys are permitted, unless the permissions name a
    /// release.
    pub fn prefixes(&self) -> &[Vec<u8>] {
        self.0.as_ref().map_or(&[], |limits| &limits.prefixes)
    }

    /// Returns the expiry time, in seconds since 1970.
    pub fn expires(&self) -> Option<u64> {
        self.0.as_ref()?.expires
    }

    /// Returns the stated lifetime, in seconds.
    pub fn lifetime(&self) -> Option<u64> {
        self.0.as_ref()?.lifetime
    }

    /// Fails unless these permissions include `right`. The transport checks the expiry.
    pub fn check(&self, right: Right) -> Result<(), Denied> {
        let Some(limits) = &self.0 else { return Ok(()) };
        let has_all_keys = self.has_all_keys();
        let writes = !limits.is_read_only;
        let has_files = has_all_keys || limits.allows_files;
        let has_keys = has_all_keys || !limits.prefixes.is_empty();
        // A handler can use every key.
        let has_calls = (has_all_keys && writes) || limits.allows_calls;

        match right {
            Right::Connect => Ok(()),
            Right::Write => self.require(has_keys && writes, "writes"),
            Right::Call => self.require(has_calls, "calls or messages"),
            Right::SendFiles => self.require(has_files && writes, "sending files"),
            Right::FetchFiles => self.require(has_files, "fetching files"),
            Right::Unlimited => self.require(false, "this request"),
        }
    }

    /// Fails unless one prefix covers all keys from `start` to the exclusive `end`. `None` extends
    /// the range to the last key.
    #[doc(hidden)]
    pub fn check_keys(&self, start: &[u8], end: Option<&[u8]>) -> Result<(), Denied> {
        let is_covered = self.prefixes().iter().any(|prefix| covers_range(prefix, start, end));
        self.require(self.has_all_keys() || is_covered, "these keys")
    }

    /// Fails unless a new certificate with this role can have these rights.
    #[doc(hidden)]
    pub fn check_issuable(&self, role: PeerRole) -> Result<(), IdentityError> {
        if self.is_limited() && role != PeerRole::Client {
            Err(IdentityError::Rights(
                "can be restricted only with the role client (--role client)",
            ))
        } else if self.has_expired() {
            Err(IdentityError::Rights(
                "have expired: choose a later expiry date, or correct the clock",
            ))
        } else {
            self.to_string().parse::<Self>().map(drop)
        }
    }

    /// Returns the limits that a renewal keeps.
    pub(crate) fn without_end(&self) -> Self {
        let endless = |limits: &Limits| Limits { expires: None, lifetime: None, ..limits.clone() };
        Self(self.0.as_deref().map(endless).map(Arc::new))
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expires().is_some_and(|end| UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() > end))
    }

    pub(crate) fn of_removed_member() -> &'static Self {
        static REMOVED: LazyLock<Rights> =
            LazyLock::new(|| Rights::default().change(|limits| limits.is_removed = true));
        &REMOVED
    }

    fn is_removed(&self) -> bool {
        self.0.as_ref().is_some_and(|limits| limits.is_removed)
    }

    fn require(&self, is_permitted: bool, request: &'static str) -> Result<(), Denied> {
        if is_permitted { Ok(()) } else { Err(Denied { request, rights: self.clone() }) }
    }

    fn change(mut self, change: impl FnOnce(&mut Limits)) -> Self {
        change(Arc::make_mut(self.0.get_or_insert_default()));
        self
    }
}

/// Writes words with commas between them. The text is part of a URI, and is empty for the default.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(limits) = &self.0 else { return Ok(()) };
        let word = |key: &str, value: &[u8]| format!("{key}={}", percent_encode(value, ESCAPED));
        let mut words: Vec<_> =
            limits.prefixes.iter().map(|prefix| word("prefix", prefix)).collect();
        words.extend(limits.followed.iter().map(|name| word("follow", name.as_bytes())));
        words.extend(limits.published.iter().map(|name| word("publish", name.as_bytes())));
        words.extend(limits.is_read_only.then(|| "read-only".to_owned()));
        words.extend(limits.allows_calls.then(|| "calls".to_owned()));
        words.extend(limits.allows_files.then(|| "files".to_owned()));
        words.extend(limits.expires.map(|end| format!("expires={end}")));
        words.extend(limits.lifetime.map(|seconds| format!("lifetime={seconds}")));
        f.write_str(&words.join(","))
    }
}

impl FromStr for Rights {
    type Err = IdentityError;

    /// Accepts only the exact text form. An unknown word is an error, because it may be a limit.
    fn from_str(text: &str) -> Result<Self, IdentityError> {
        if text.len() > Self::MAX_TEXT {
            return Err(IdentityError::Rights("exceed 1,024 bytes: use fewer or shorter prefixes"));
        }

        match text.split_terminator(',').try_fold(Self::default(), add_word) {
            Some(rights) if rights.to_string() == text => Ok(rights),
            _ => Err(IdentityError::Rights(
                "are unknown to this version of Octopii: upgrade Octopii",
            )),
        }
    }
}

/// Adds one word of the text form. Returns `None` if it is unknown or invalid.
fn add_word(rights: Rights, word: &str) -> Option<Rights> {
    let Some((key, value)) = word.split_once('=') else {
        return match word {
            "read-only" => Some(rights.read_only()),
            "calls" => Some(rights.with_calls()),
            "files" => Some(rights.with_files()),
            _ => None,
        };
    };

    let bytes = || Vec::from_iter(percent_decode_str(value));
    let name = || String::from_utf8(bytes()).ok();
    match key {
        "prefix" => Some(rights.with_prefix(bytes())),
        "follow" => Some(rights.with_follow(name()?)),
        "publish" => Some(rights.with_publish(name()?)),
        "expires" => Some(rights.until(value.parse().ok()?)),
        "lifetime" => Some(rights.with_lifetime(value.parse().ok()?)),
        _ => None,
    }
}

/// Returns whether all keys from `start` to the exclusive `end` begin with `prefix`.
fn covers_range(prefix: &[u8], start: &[u8], end: Option<&[u8]>) -> bool {
    if !start.starts_with(prefix) {
        return false;
    }

    // No key sorts behind those of a prefix that has only bytes 0xff.
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return true };
    let first_key_behind = prefix[..last].iter().copied().chain([prefix[last] + 1]);
    end.is_some_and(|end| end.iter().copied().le(first_key_behind))
}

fn covers(names: &[String], name: &str) -> bool {
    names.iter().any(|own| own == name || own == "*")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_have_one_text_and_unknown_words_are_refused() {
        let rights = Rights::default().with_prefix(*b"a, =%\xff/").with_prefix("").read_only();
        let rights = rights.with_calls().with_files().until(7).with_lifetime(5);
        let text = "prefix=a%2C%20%3D%25%FF/,prefix=,read-only,calls,files,expires=7,lifetime=5";
        assert_eq!((rights.to_string().as_str(), text.parse()), (text, Ok(rights)));
        assert_eq!("".parse(), Ok(Rights::default()));
        assert_eq!(Rights::default().with_prefix("._-:~*").to_string(), "prefix=._-:%7E%2A");
        let long = format!("prefix={}", "a".repeat(Rights::MAX_TEXT));
        for wrong in [
            "read-only,releases",
            "releases=app",
            "calls,read-only",
            "calls,calls",
            "calls,",
            ",",
            "prefix=%2f",
            "prefix=%2",
            "prefix=%ä",
            "prefix=a b",
            "expires=07",
            "expires=1,expires=2",
            &long,
        ] {
            assert!(wrong.parse::<Rights>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_named_release_permits_nothing_else() {
        let rights: Rights = "follow=site,publish=model".parse().unwrap();
        for right in
            [Right::Write, Right::Call, Right::SendFiles, Right::FetchFiles, Right::Unlimited]
        {
            rights.check(right).unwrap_err();
        }
        rights.check_keys(b"site", Some(b"site\0")).unwrap_err();
        let may = |rights: &Rights, name| {
            (
                rights.check_release(name, false).is_ok(),
                rights.check_release(name, true).is_ok(),
                rights.publishes(name),
            )
        };
        let expected = [(true, true, false), (true, true, true), (false, false, false)];
        assert_eq!(["site", "model", "sites"].map(|name| may(&rights, name)), expected);
        assert_eq!(may(&Rights::default(), "site"), (true, true, false));
        assert_eq!(may(&Rights::default().read_only(), "site"), (true, false, false));
        assert_eq!(may(&Rights::default().with_prefix("site"), "site"), (false, false, false));
        assert_eq!(
            may(&Rights::default().with_publish("*").to_string().parse().unwrap(), "a"),
            (true, true, true)
        );
    }

    #[test]
    fn a_range_must_lie_within_one_prefix() {
        let rights = Rights::default().with_prefix("b/").with_prefix("d/");
        let covers = |start: &str, end: Option<&str>| {
            rights.check_keys(start.as_bytes(), end.map(str::as_bytes)).is_ok()
        };
        assert!(covers("b/", Some("b0")) && covers("d/x", Some("d/y")));
        for (start, end) in [
            ("b/", None),
            ("b/", Some("b0\0")),
            ("b", Some("b0")),
            ("b/", Some("d0")),
            ("c", Some("b0")),
        ] {
            assert!(!covers(start, end), "{start} {end:?}");
        }
    }
}
