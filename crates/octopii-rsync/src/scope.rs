//! What a run covers, as far as its words tell: the sources, `--files-from` and the rules. The
//! receiving end needs no answer of the sender for this, so a pull need not trust the host.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::error::{Error, ExitCode};
use super::filter::{Filter, Parser, Question, lines, normalize};
use super::lists::RuleFiles;
use super::options::{Options, Rule};
use super::pattern::{Pattern, has_wildcards};

/// Maximum number of directories with remembered rules.
const MAX_ENTERED: usize = 1 << 22;

/// A source, or an entry of `--files-from`.
#[derive(Debug)]
pub(super) struct Argument {
    /// Directory that is the root of the transfer for this source. It can be empty.
    pub(super) base: PathBuf,
    /// Path below `base`, and below the destination.
    pub(super) name: PathBuf,
    pub(super) role: Role,
    /// Whether the root is an implied directory too, as in `-R ./a`.
    pub(super) implies_root: bool,
}

/// Why the arguments bring a path into the transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is above an argument of `-R`.
    Implied,
    Named,
    /// It is named with a trailing slash.
    Content,
}

/// The receiving end's view of the arguments and rules. Paths are relative to the destination.
#[derive(Debug)]
pub(super) struct Scope {
    /// One bit for each role of a path.
    roles: BTreeMap<OsString, u8>,
    /// The paths that the host of a pull expands.
    wildcards: Vec<(PathBuf, Pattern, Role)>,
    /// Set for `HOST:~`. Only the host knows that name, and its first choice counts.
    home: Option<OnceLock<OsString>>,
    recursive: bool,
    /// Whether the only source is a file that gets another name.
    pub(super) is_renamed: bool,
    filter: Filter,
    /// The first rules, as far as they are the same on every machine.
    common: Filter,
    /// The rules of directories, as they were when they were first needed.
    entered: Mutex<BTreeMap<OsString, Filter>>,
    /// Silent by default.
    pub(super) rule_files: RuleFiles,
}

/// Parses the rules of the command.
pub(super) fn filter(options: &Options) -> Result<Filter, Error> {
    let read = |name: &Path| options.read(name.as_os_str());
    let mut parser = Parser::new(options.from0, options.delete_excluded, &read);
    options.rules.iter().try_for_each(|rule| match rule {
        Rule::Exclude(pattern) => parser.add(pattern.as_bytes(), b"o-"),
        Rule::Include(pattern) => parser.add(pattern.as_bytes(), b"o+"),
        Rule::ExcludeFrom(name) => parser.add_file(name.as_ref(), b"o-"),
        Rule::IncludeFrom(name) => parser.add_file(name.as_ref(), b"o+"),
        Rule::Filter(rule) => parser.add(rule.as_bytes(), b""),
    })?;
    if options.backup && options.backup_dir.is_none() && options.delete && !options.delete_excluded
    {
        parser.add(&[b"P *", options.suffix.as_bytes()].concat(), b"")?;
    }
    if options.cvs_exclude {
        parser.add(b":C", b"")?;
        parser.add(b"-C", b"")?;
    }
    Ok(parser.finish())
}

/// Passes the sources to `each`, or the entries of `--files-from`.
pub(super) fn arguments(
    options: &Options,
    sources: &[OsString],
    each: &mut dyn FnMut(Argument),
) -> Result<(), Error> {
    let Some(list) = &options.files_from else {
        return sources
            .iter()
            .try_for_each(|source| split(source.as_bytes(), options).map(&mut *each));
    };
    let [dir] = sources else {
        return Err(Error::new(
            ExitCode::USAGE,
            format!("--files-from needs one directory, not {sources:?}"),
        ));
    };
    let content = options
        .read(list)
        .map_err(|e| Error::new(ExitCode::USAGE, format!("cannot read the list {list:?}: {e}")))?;
    lines(&content, options.from0).try_for_each(|line| {
        let argument = split(line, options)?;
        let base = normalize(&argument.base);
        each(Argument {
            base: Path::new(dir).join(base.strip_prefix("/").unwrap_or(&base)),
            ..argument
        });
        Ok(())
    })
}

fn split(typed: &[u8], options: &Options) -> Result<Argument, Error> {
    let path = |bytes| Path::new(OsStr::from_bytes(bytes));
    let last = typed.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let role = if matches!(last, b"" | b"." | b"..") { Role::Content } else { Role::Named };
    let cut = match typed.windows(3).position(|part| part == b"/./") {
        _ if !options.relative => typed.len() - if role == Role::Named { last.len() } else { 0 },
        Some(at) => at + 3,
        None => usize::from(typed.starts_with(b"/")),
    };
    let (base, name) = typed.split_at(cut);
    if options.files_from.is_none()
        && path(name).components().any(|part| part == Component::ParentDir)
    {
        return Err(Error::new(
            ExitCode::USAGE,
            format!("-R cannot repeat the `..` in {:?}: write `/./` behind it", path(typed)),
        ));
    }
    let implies_root = name.starts_with(b"./");
    let name = normalize(path(name));
    let name = name.strip_prefix("/").unwrap_or(&name).to_owned();
    Ok(Argument { base: path(base).to_owned(), name, role, implies_root })
}

impl Scope {
    /// `sources` can have wildcards that the host expands. `rename` is the new name of a single
    /// file.
    pub(super) fn new(
        options: &Options,
        sources: &[OsString],
        rename: Option<&OsStr>,
    ) -> Result<Self, Error> {
        // Only in a pull do the sources that the command has typed differ from these, by their
        // host.
        let expands = !options.is_remote
            && options.files_from.is_none()
            && sources.first() != options.paths.first();
        let mut roles = BTreeMap::new();
        let mut wildcards = Vec::new();
        let mut home = None;
        arguments(options, sources, &mut |Argument { base, name, role, implies_root }| {
            if expands
                && base == Path::new("")
                && !implies_root
                && name.as_os_str().as_bytes().starts_with(b"~")
            {
                home = Some(OnceLock::new());
            }
            let implied =
                name.ancestors().skip(1).filter(|dir| implies_root || *dir != Path::new(""));
            for (path, role) in implied.map(|dir| (dir, Role::Implied)).chain([(&*name, role)]) {
                *roles.entry(path.as_os_str().to_owned()).or_default() |= 1 << role as u8;
                let text = path.as_os_str().as_bytes();
                if expands && has_wildcards(text) {
                    wildcards.push((path.to_owned(), Pattern::new(text), role));
                }
            }
        })?;
        if home.is_some() && options.relative {
            let why = "with -R, the host would choose the directories of `~`: write `~/./PATH`, or the whole path";
            return Err(Error::new(ExitCode::UNSUPPORTED, why));
        }
        if let Some(name) = rename {
            roles = [(name.to_owned(), 1 << Role::Named as u8)].into();
            wildcards = Vec::new();
            home = None;
        }
        let recursive = options.recursive && rename.is_none();
        let is_renamed = rename.is_some();
        let filter = filter(options)?;
        let entered = Mutex::default();
        let rule_files = RuleFiles::default();
        Ok(Self {
            roles,
            wildcards,
            home,
            recursive,
            is_renamed,
            common: filter.common(),
            filter,
            entered,
            rule_files,
        })
    }

    /// Returns whether the command has asked for this entry, and has not excluded it. Nobody can
    /// check the rules behind one that depends on the files of the sender.
    pub(super) fn admits(&self, path: &Path, is_dir: bool) -> bool {
        if self.is_renamed {
            return self.has(path, Role::Named);
        }
        let is_wanted =
            self.is_named(path) || path.parent().is_some_and(|dir| self.deletes_in(dir));
        is_dir && self.has(path, Role::Implied)
            || (is_wanted || is_dir && self.takes_as_home(path))
                && !self.common.excludes(Question::Hide, path, is_dir)
    }

    fn takes_as_home(&self, path: &Path) -> bool {
        path.iter().count() == 1
            && self.home.as_ref().is_some_and(|home| home.set(path.into()).is_ok())
    }

    /// Returns whether the command has asked for the content of a directory.
    pub(super) fn deletes_in(&self, dir: &Path) -> bool {
        self.has(dir, Role::Content)
            || self.recursive && dir.ancestors().any(|dir| self.is_named(dir))
    }

    /// Returns whether a directory is in the transfer only because `-R` names a path below it.
    pub(super) fn is_implied(&self, dir: &Path) -> bool {
        !self.is_named(dir) && !dir.parent().is_some_and(|dir| self.deletes_in(dir))
    }

    /// Returns whether the destination itself gets the metadata of a source.
    pub(super) fn has_root(&self) -> bool {
        self.roles.contains_key(OsStr::new(""))
    }

    /// Returns the first path that the run writes to, however its source is spelled.
    pub(super) fn first_name(&self) -> &OsStr {
        self.roles.keys().next().map_or(OsStr::new(""), |name| name)
    }

    /// Returns whether the rules keep an entry below the destination `root` from `--delete`.
    /// Blocks.
    pub(super) fn protects(
        &self,
        root: &Path,
        path: &Path,
        is_dir: bool,
        is_in_removed: bool,
    ) -> io::Result<bool> {
        let question = if is_in_removed { Question::ProtectInRemoved } else { Question::Protect };
        Ok(self.enter(root, path.parent().unwrap_or(path))?.excludes(question, path, is_dir))
    }

    /// Returns the rules in a directory. Call it before the run changes a rule file there: as in
    /// rsync, the earlier rules decide about removals. Blocks.
    pub(super) fn enter(&self, root: &Path, dir: &Path) -> io::Result<Filter> {
        let dir = if self.filter.has_merges() { dir } else { Path::new("") };
        let mut entered = self.entered.lock();
        let read_rules = |path: &Path| self.rule_files.read(path);
        let failed = |error: Error| io::Error::other(error.message);
        let missing: Vec<_> =
            dir.ancestors().take_while(|dir| !entered.contains_key(dir.as_os_str())).collect();
        if entered.len() + missing.len() > MAX_ENTERED {
            return Err(io::Error::other("too many directories can have rules: split the run"));
        }
        let mut filter = match dir.ancestors().nth(missing.len()) {
            Some(known) => entered[known.as_os_str()].clone(),
            None => self.filter.at(root).scan_above(Path::new(""), &read_rules).map_err(failed)?,
        };
        for dir in missing.into_iter().rev() {
            filter = filter.enter(dir, &read_rules).map_err(failed)?;
            entered.insert(dir.into(), filter.clone());
        }
        Ok(filter)
    }

    /// Lets the new rule files decide, for `--delete-after`.
    pub(super) fn forget_rules(&self) {
        self.entered.lock().clear();
    }

    fn is_named(&self, path: &Path) -> bool {
        self.has(path, Role::Named)
            || self.has(path, Role::Content)
            || self.home.as_ref().and_then(OnceLock::get).is_some_and(|home| home == path)
    }

    fn has(&self, path: &Path, role: Role) -> bool {
        // As in a shell, a wildcard matches neither a leading dot nor the empty path.
        let shape = |path: &Path| {
            path.iter().map(|name| name.as_bytes().starts_with(b".")).collect::<Vec<_>>()
        };
        let matches = |(typed, pattern, own): &(PathBuf, Pattern, Role)| {
            *own == role
                && pattern.matches(path.as_os_str().as_bytes())
                && shape(typed) == shape(path)
        };
        self.roles.get(path.as_os_str()).is_some_and(|roles| roles >> role as u8 & 1 == 1)
            || self.wildcards.iter().any(matches)
    }
}
