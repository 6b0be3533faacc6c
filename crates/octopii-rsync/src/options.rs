//! rsync's options. Both ends of a run parse the same words.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::error::{Error, ExitCode};

/// Declares [`Options`] and the table of their names. `--no-NAME` turns a switch off.
macro_rules! options {
    (switches { $($switch:ident $names:literal)* } others { $($(#[$doc:meta])* $field:ident: $type:ty,)* }) => {
        /// The options with an effect, under their long names. What an option implies is already
        /// set.
        #[derive(Debug, Clone, Default)]
        pub(crate) struct Options {
            $(pub(super) $switch: bool,)*
            $($(#[$doc])* pub(super) $field: $type,)*
        }

        const SWITCHES: &str = concat!($($names, " "),*);

        impl Options {
            fn switch(&mut self, name: &str) -> Option<&mut bool> {
                $(if has($names, name) { return Some(&mut self.$switch); })*
                None
            }
        }
    };
}

options! {
    switches {
        recursive "recursive r"  dirs "dirs d"  relative "relative R"  implied_dirs "implied-dirs i-d"
        links "links l"  perms "perms p"  times "times t"  owner "owner o"  group "group g"
        devices "devices"  specials "specials"  hard_links "hard-links H"  acls "acls A"  xattrs "xattrs X"
        executability "executability E"  omit_dir_times "omit-dir-times O"  omit_link_times "omit-link-times J"
        copy_links "copy-links L"  copy_dirlinks "copy-dirlinks k"  keep_dirlinks "keep-dirlinks K"
        safe_links "safe-links"  copy_unsafe_links "copy-unsafe-links"  numeric_ids "numeric-ids"
        checksum "checksum c"  update "update u"  size_only "size-only"  ignore_times "ignore-times I"
        existing "existing ignore-non-existing"  ignore_existing "ignore-existing"  append_verify "append-verify"
        delete "delete del delete-during"  delete_delay "delete-delay"  delete_after "delete-after"
        delete_before "delete-before"  delete_excluded "delete-excluded"  force "force"  ignore_errors "ignore-errors"
        prune_empty_dirs "prune-empty-dirs m"  from0 "from0 0"  ignore_missing_args "ignore-missing-args"
        backup "backup b"  delay_updates "delay-updates"  remove_source_files "remove-source-files"
        inplace "inplace"  sparse "sparse S"  cvs_exclude "cvs-exclude C"  insecure_links "insecure-links"
        dry_run "dry-run n"  mkpath "mkpath"  compress "compress z"  list_only "list-only"
        quiet "quiet q"  stats "stats"  progress "progress"  eight_bit_output "8-bit-output 8"
        msgs2stderr "msgs2stderr"  help "help"  version "version V"  ipv4 "ipv4 4"  ipv6 "ipv6 6"
    }
    others {
        /// How often `-v`, `-i`, `-h` and `-x` were given.
        verbose: u8,
        itemize_changes: u8,
        human_readable: u8,
        one_file_system: u8,
        /// Whether `--no-h` has turned off the separators of thousands.
        has_plain_numbers: bool,
        /// Whether `--list-only` shows the targets of links.
        lists_targets: bool,
        /// The filters, in their order. `-F` is among them as [`FilterOption::Filter`].
        rules: Vec<FilterOption>,
        files_from: Option<OsString>,
        max_size: Option<u64>,
        min_size: Option<u64>,
        max_delete: Option<u64>,
        /// In seconds. A negative value compares nanoseconds too.
        modify_window: i64,
        link_dest: Vec<OsString>,
        backup_dir: Option<OsString>,
        partial_dir: Option<OsString>,
        /// `~` by default, and empty by default with `backup_dir`.
        suffix: OsString,
        /// The values of all `--chmod`, unchecked.
        chmod: Vec<String>,
        /// `USER`, `USER:GROUP` or `:GROUP`, unchecked.
        chown: Option<String>,
        rsh: Option<OsString>,
        rsync_path: Option<OsString>,
        /// In bytes per second, and in seconds. 0 is no limit.
        bwlimit: u64,
        timeout: u64,
        /// The levels that `--info` has set, by their names in lower case.
        info: BTreeMap<String, u8>,
        out_format: Option<OsString>,
        log_file: Option<OsString>,
        log_file_format: Option<OsString>,
        /// The options as typed, and the other arguments.
        words: Vec<OsString>,
        paths: Vec<OsString>,
        /// The lists and rule files that [`read`](Self::read) has returned.
        lists: Arc<Mutex<BTreeMap<OsString, Vec<u8>>>>,
        /// Whether this is the end on the host.
        is_remote: bool,
    }
}

/// A filter as it was typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FilterOption {
    Exclude(OsString),
    Include(OsString),
    ExcludeFrom(OsString),
    IncludeFrom(OsString),
    Filter(OsString),
}

/// Options that change nothing here, because the result is the same or safer.
const ACCEPTED: &str = "whole-file W secluded-args protect-args s partial fsync preallocate fuzzy y \
    inc-recursive i-r blocking-io motd old-compress new-compress";
const ACCEPTED_WITH_VALUE: &str = "temp-dir T compress-threads zt skip-compress checksum-choice cc \
    checksum-seed block-size B outbuf max-alloc";

/// The other options with a value.
const WITH_VALUE: &str = "exclude include exclude-from include-from filter f files-from max-size min-size partial-dir \
    max-delete modify-window @ link-dest backup-dir suffix chmod chown rsh e rsync-path bwlimit timeout info \
    out-format log-format log-file log-file-format compress-level zl compress-choice zc";

/// Switches that rsync cannot turn off, beside those for `--delete`.
const ALWAYS_ON: &str = "dry-run n list-only remove-source-files help version V";

/// The names in `--info`.
const INFO: &str =
    "backup copy del flist misc mount name nonreg progress remove skip stats symsafe";

fn has(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

fn takes_value(name: &str) -> bool {
    has(WITH_VALUE, name) || has(ACCEPTED_WITH_VALUE, name)
}

/// Returns the names of all options, for the help.
pub(super) fn listing() -> String {
    let others = "archive a D P F verbose v itemize-changes i human-readable h one-file-system x";
    let groups = [
        ("Options", [others, SWITCHES]),
        ("With a value", [WITH_VALUE, ""]),
        ("Accepted, without an effect", [ACCEPTED, ACCEPTED_WITH_VALUE]),
    ];
    let group = |(title, names): (&str, [&str; 2])| {
        let names = names.iter().flat_map(|names| names.split_whitespace());
        let names: Vec<_> =
            names.map(|name| format!("{}{name}", &"--"[..name.len().min(2)])).collect();
        format!("\n{title}:\n  {}\n", names.join(" "))
    };
    groups.map(group).concat()
}

impl Options {
    pub(super) fn parse(words: &[OsString]) -> Result<Self, Error> {
        let mut options = Self { implied_dirs: true, compress: true, ..Self::default() };
        let mut rest = words.iter();
        let mut given = Vec::new();
        while let Some(word) = rest.next() {
            // The names in the word, and the value behind the last one.
            let (names, mut value): (Vec<&[u8]>, _) = match word.as_bytes() {
                b"--" => break,
                [b'-', b'-', long @ ..] => {
                    let mut parts = long.splitn(2, |byte| *byte == b'=');
                    (parts.next().into_iter().collect(), parts.next())
                }
                [b'-', short @ ..] if !short.is_empty() => {
                    let last = short
                        .iter()
                        .position(|letter| takes_value(&char::from(*letter).to_string()));
                    let (letters, value) =
                        short.split_at(last.map_or(short.len(), |last| last + 1));
                    let value =
                        (!value.is_empty()).then(|| value.strip_prefix(b"=").unwrap_or(value));
                    (letters.chunks(1).collect(), value)
                }
                _ => {
                    options.paths.push(word.clone());
                    continue;
                }
            };
            options.words.push(word.clone());
            let is_long = word.as_bytes().starts_with(b"--");
            for name in names.into_iter().map(String::from_utf8_lossy) {
                let typed = format!("{}{name}", if is_long { "--" } else { "-" });
                if takes_value(&name) && value.is_none() {
                    let next = rest.next().ok_or_else(|| {
                        Error::new(ExitCode::USAGE, format!("{typed} needs a value"))
                    })?;
                    options.words.push(next.clone());
                    value = Some(next.as_bytes());
                }
                if takes_value(&name) {
                    let value = OsStr::from_bytes(value.unwrap_or_default());
                    let wrong = || {
                        Error::new(
                            ExitCode::USAGE,
                            format!("{typed} cannot have the value {value:?}: see `man rsync`"),
                        )
                    };
                    options.set_value(&name, value).ok_or_else(wrong)?;
                } else if name == "data-port" {
                    return Err(Error::new(
                        ExitCode::UNSUPPORTED,
                        format!("`octopii rsync` has no option {typed}: set OCTOPII_DATA_PORT"),
                    ));
                } else if name == "append" {
                    return Err(Error::new(
                        ExitCode::UNSUPPORTED,
                        format!("Octopii has no option {typed}: use --append-verify"),
                    ));
                } else if is_long && name.len() == 1 || options.set(&name).is_none() {
                    return Err(Error::new(
                        ExitCode::UNSUPPORTED,
                        format!("Octopii has no option {typed}: see --help, or use rsync"),
                    ));
                } else if is_long && value.is_some() {
                    return Err(Error::new(
                        ExitCode::USAGE,
                        format!("{typed} does not accept a value"),
                    ));
                }
                given.push(name);
            }
        }
        options.paths.extend(rest.cloned());
        options.imply(|names| given.iter().any(|name| has(names, name)))?;
        options.help |= words == ["-h"];
        Ok(options)
    }

    /// Returns what the report of a wrong command line needs.
    pub(super) fn of_log(words: &[OsString]) -> Self {
        let mut options = Self::default();
        let mut words = words.iter().take_while(|word| *word != "--");
        while let Some(word) = words.next() {
            options.insecure_links |= word == "--insecure-links";
            if word == "--log-file" {
                options.log_file = words.next().cloned();
            } else if let Some(path) = word.as_bytes().strip_prefix(b"--log-file=") {
                options.log_file = Some(OsStr::from_bytes(path).to_owned());
            }
        }
        options
    }

    /// Returns the level of a name in `--info`, which `-v` and other options raise.
    pub(super) fn level(&self, name: &str) -> u8 {
        let verbose = self.verbose.min(2);
        let implied = match name {
            "progress" => self.progress.into(),
            "name" => verbose.max(self.progress.into()),
            "flist" => verbose.max(self.progress.into()).min(1),
            "stats" if self.stats => 2,
            "stats" => verbose.min(1),
            _ => verbose,
        };
        if self.quiet { 0 } else { self.info.get(name).copied().unwrap_or(implied) }
    }

    /// Returns whether entries can go before the new ones have arrived.
    pub(super) fn may_remove_first(&self) -> bool {
        self.delete_before
            || self.delete && self.can_repeat() && !(self.delete_delay || self.delete_after)
    }

    /// Returns whether a second attempt is harmless. It must recognize the files of the first one
    /// by their times. A file that is sent again would replace its backup, and half of the delayed
    /// updates would show.
    pub(super) fn can_repeat(&self) -> bool {
        self.times && !(self.ignore_times || self.delay_updates || self.backup)
    }

    pub(super) fn time_limit(&self) -> Option<Duration> {
        (self.timeout > 0).then(|| Duration::from_secs(self.timeout))
    }

    /// Applies an option without a value. Returns `None` if it is unknown.
    fn set(&mut self, typed: &str) -> Option<()> {
        let (name, is_on) = typed.strip_prefix("no-").map_or((typed, true), |name| (name, false));
        let count = |times: &mut u8| *times = if is_on { times.saturating_add(1) } else { 0 };
        match name {
            _ if !is_on
                && (name.starts_with("del") && name != "delay-updates" || has(ALWAYS_ON, name)) =>
            {
                return None;
            }
            "archive" | "a" if is_on => {
                "r l p t g o D".split(' ').try_for_each(|name| self.set(name))?;
            }
            "D" => {
                self.devices = is_on;
                self.specials = is_on;
            }
            "P" => self.progress = is_on,
            "acls" | "A" if is_on => {
                self.acls = true;
                self.perms = true;
            }
            "verbose" | "v" => count(&mut self.verbose),
            "itemize-changes" | "i" => count(&mut self.itemize_changes),
            "human-readable" | "h" => {
                count(&mut self.human_readable);
                self.has_plain_numbers = !is_on;
            }
            "one-file-system" | "x" => count(&mut self.one_file_system),
            "F" if is_on => {
                let [first, second] = [": /.rsync-filter", "- .rsync-filter"]
                    .map(|it| FilterOption::Filter(it.into()));
                self.rules.push(if self.rules.contains(&first) { second } else { first });
            }
            _ if has(ACCEPTED, name) => {}
            _ => *self.switch(name)? = is_on,
        }
        Some(())
    }

    /// Applies an option with a value. Returns `None` if the value is wrong.
    fn set_value(&mut self, name: &str, value: &OsStr) -> Option<()> {
        let text = value.to_string_lossy();
        let value = value.to_owned();
        match name {
            "exclude" => self.rules.push(FilterOption::Exclude(value)),
            "include" => self.rules.push(FilterOption::Include(value)),
            "exclude-from" => self.rules.push(FilterOption::ExcludeFrom(value)),
            "include-from" => self.rules.push(FilterOption::IncludeFrom(value)),
            "filter" | "f" => self.rules.push(FilterOption::Filter(value)),
            "files-from" => self.files_from = Some(value),
            "max-size" => self.max_size = Some(size(&text, 1)?),
            "min-size" => self.min_size = Some(size(&text, 1)?),
            "max-delete" => self.max_delete = Some(text.parse::<i64>().ok()?.max(0).unsigned_abs()),
            "modify-window" | "@" => self.modify_window = text.parse().ok()?,
            "link-dest" => self.link_dest.push(value),
            "backup-dir" => self.backup_dir = Some(value),
            "partial-dir" => self.partial_dir = Some(value),
            "suffix" => self.suffix = (!text.contains('/')).then_some(value)?,
            "chmod" => self.chmod.push(text.into()),
            "chown" => {
                let (user, group) = text.split_once(':').unwrap_or((&text, ""));
                self.owner |= !user.is_empty();
                self.group |= !group.is_empty();
                self.chown = Some(text.into());
            }
            "rsh" | "e" => self.rsh = Some(value),
            "rsync-path" => self.rsync_path = Some(value),
            "bwlimit" => self.bwlimit = size(&text, 1024)?,
            "timeout" => self.timeout = text.parse::<u32>().ok()?.into(),
            "out-format" | "log-format" => self.out_format = Some(value),
            "log-file" => self.log_file = Some(value),
            "log-file-format" => self.log_file_format = Some(value),
            "compress-level" | "zl" => self.compress = text.parse::<i32>().ok()? != 0,
            "compress-choice" | "zc" => self.compress = text != "none",
            "info" => {
                for word in text.to_lowercase().split(',').filter(|word| !word.is_empty()) {
                    let (name, level) =
                        word.split_at(word.trim_end_matches(char::is_numeric).len());
                    let level = if name == "none" { 0 } else { level.parse().unwrap_or(1) };
                    let names = if has("all none", name) {
                        INFO
                    } else {
                        has(INFO, name).then_some(name)?
                    };
                    self.info.extend(names.split(' ').map(|name| (name.to_owned(), level)));
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Sets what the options imply, and refuses those that contradict each other.
    fn imply(&mut self, is_given: impl Fn(&str) -> bool) -> Result<(), Error> {
        self.list_only |= self.paths.len() == 1;
        if self.files_from.is_some() {
            self.recursive &= is_given("recursive r");
            self.relative = self.relative || !is_given("no-relative no-R");
        }
        let needs_dirs = self.files_from.is_some() || self.list_only;
        self.dirs |= self.recursive || needs_dirs && !is_given("no-dirs no-d");
        self.delete |=
            self.delete_delay || self.delete_after || self.delete_before || self.delete_excluded;
        self.backup |= self.backup_dir.is_some();
        self.omit_dir_times |= self.backup && self.backup_dir.is_none();
        // rsync can have left partial files there, on either side.
        let partial_dir = self.partial_dir.clone().or(self.delay_updates.then(|| ".~tmp~".into()));
        if let Some(dir) = partial_dir
            .filter(|dir| !dir.is_empty() && dir != "." && !dir.as_bytes().starts_with(b"/"))
        {
            let dir = std::path::Path::new(&dir).join("");
            self.rules.push(FilterOption::Filter(
                [OsStr::new("-p "), dir.as_os_str()].into_iter().collect(),
            ));
        }
        // A list is a dry run into an empty directory.
        if self.list_only {
            self.lists_targets = self.links;
            "n l p t D no-existing no-H"
                .split(' ')
                .for_each(|name| self.set(name).unwrap_or_default());
            self.link_dest = Default::default();
            self.max_size = Default::default();
            self.min_size = Default::default();
        }
        if self.backup_dir.is_none() && !is_given("suffix") {
            self.suffix = "~".into();
        }
        let conflict = match () {
            () if self.delete && !self.dirs => "--delete needs -r or -d",
            () if self.backup_dir.is_none() && self.suffix.is_empty() => {
                "an empty --suffix needs --backup-dir"
            }
            () if self.inplace && (self.delay_updates || self.partial_dir.is_some()) => {
                "--inplace cannot be used with --delay-updates or --partial-dir"
            }
            () if self.link_dest.len() > 20 => "--link-dest can be given at most 20 times",
            () if self.files_from.is_some() && self.paths.len() != 2 => {
                "--files-from needs one source directory and a destination"
            }
            () => return Ok(()),
        };
        Err(Error::new(ExitCode::USAGE, conflict))
    }
}

/// Parses a size in rsync's own syntax, such as `1.5m`, `2KB` or `1g-1`. A number without a letter
/// counts in `unit` bytes.
fn size(text: &str, unit: u32) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let (text, offset) = [("+1", 1), ("-1", -1), ("", 0)]
        .into_iter()
        .find_map(|(end, offset)| Some((text.strip_suffix(end)?, offset)))?;
    let (number, letters) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let power = |letter| "bkmgtp".find(char::from(letter)).map(|power| power as i32);
    let factor = match *letters.as_bytes() {
        [] => f64::from(unit),
        [letter] | [letter, b'i', b'b'] => 1024f64.powi(power(letter)?),
        [letter, b'b'] => 1000f64.powi(power(letter)?),
        _ => return None,
    };
    ((number.parse::<f64>().ok()? * factor) as u64).checked_add_signed(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Options {
        Options::parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn words_are_bundled_negated_and_mixed_with_paths() {
        let options = parse("a -avve ssh --no-p --exclude -x b -f-_y --suffix=.old -- -n");
        assert!(options.recursive && options.specials && !options.perms && !options.dry_run);
        assert_eq!(
            (options.verbose, options.rsh, options.suffix),
            (2, Some("ssh".into()), ".old".into())
        );
        assert_eq!(
            options.rules,
            [FilterOption::Exclude("-x".into()), FilterOption::Filter("-_y".into())]
        );
        assert_eq!(options.paths, ["a", "b", "-n"]);
        assert!(parse("--no-p -a a b").perms);
    }

    #[test]
    fn a_list_turns_off_only_the_recursion_of_archive() {
        assert!(
            !parse("-a --files-from=x a b").recursive && parse("-ra --files-from=x a b").recursive
        );
        assert!(
            parse("--files-from=x a b").relative && !parse("--no-R --files-from=x a b").relative
        );
    }

    #[test]
    fn sizes_have_the_units_of_rsync() {
        for (text, bytes) in
            [("7", 7), ("1.5K", 1536), ("2kb", 2000), ("1MiB+1", 1_048_577), ("1.5mb-1", 1_499_999)]
        {
            assert_eq!(size(text, 1), Some(bytes), "{text}");
        }
        assert_eq!(["", "k", "-1", "1x", "1kk"].map(|text| size(text, 1)), [None; 5]);
    }
}
