//! Translates a refused command line with the habits of scp into one that works. It is only
//! printed, never run.
//!
//! Users paste such a line without reading it. It must therefore not write to a path that the user
//! could have meant as a source. In doubt, there is no suggestion.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, CommandFactory};
use octopii::transfer::Ticket;
use octopii_ssh::internal::HostPath;
use octopii_ssh::internal::paths::quoted;

use super::Args;
use crate::exit::Failure;

/// What the name of a command says about the direction of its copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyDirection {
    Upload,
    Download,
    /// The last path is the destination, wherever it is.
    Either,
}

impl CopyDirection {
    /// Also knows what other tools call `send` and `get`.
    fn of(command: &str) -> Option<Self> {
        match command {
            "send" | "put" | "push" | "upload" => Some(Self::Upload),
            "get" | "ls" | "pull" | "fetch" | "download" => Some(Self::Download),
            "cp" | "scp" | "copy" => Some(Self::Either),
            _ => None,
        }
    }
}

/// Adds the line that would work to an error about the arguments, if there is such a line.
pub(crate) fn with_suggestion(failure: Failure) -> Failure {
    match suggestion() {
        Some(suggestion) => Failure::new(failure.kind(), format_args!("{failure}; {suggestion}")),
        None => failure,
    }
}

/// Returns a question with the corrected arguments of this process.
pub(super) fn suggestion() -> Option<String> {
    let words = std::env::args_os().skip(1).filter(|word| word != "--json");
    let words: Vec<_> = words.map(OsString::into_string).collect::<Result<_, _>>().ok()?;
    let (typed, words) = words.split_first()?;
    let direction = CopyDirection::of(typed)?;
    let has_ticket = std::env::var_os("OCTOPII_TICKET").is_some()
        || words.iter().any(|word| Ticket::resembles(word));
    if has_ticket {
        return None;
    }
    let mut line = TypedArguments::parse(words)?;
    line.add_colon(typed);
    let is_between_hosts = direction != CopyDirection::Download && line.name_source_host();
    let command = if is_between_hosts { "send" } else { line.command(typed, direction)? };
    if command == "send" && line.has_doubtful_destination() {
        return None;
    }
    if command == typed && !line.is_corrected {
        return None;
    }
    let words = line.into_words(command);
    Args::command().try_get_matches_from(&words).ok()?;
    let words: Vec<_> = words.iter().map(|word| quoted(OsStr::new(word))).collect();
    Some(format!("did you mean `{}`?", words.join(" ")))
}

/// The words after the command.
#[derive(Default)]
struct TypedArguments {
    options: Vec<String>,
    /// The value of `-e`.
    login: Option<String>,
    /// Options of scp that belong to ssh, quoted and each after a space.
    for_ssh: String,
    paths: Vec<String>,
    is_corrected: bool,
}

impl TypedArguments {
    fn parse(words: &[String]) -> Option<Self> {
        let all = Args::command();
        let known = all
            .find_subcommand("send")?
            .get_arguments()
            .chain(all.find_subcommand("get")?.get_arguments());
        let with_value =
            known.filter(|arg| arg.get_action().takes_values() && !arg.is_require_equals_set());
        let with_value: Vec<_> = with_value.filter_map(Arg::get_long).collect();
        let mut line = Self::default();
        let mut rest = words;
        while let Some(word) = rest.split_off_first() {
            match word.strip_prefix("--") {
                // With these, the arguments need not be paths.
                Some("" | "stdin" | "exec" | "sha256" | "to-all" | "from") => return None,
                Some(name) if name.starts_with("from=") => return None,
                Some("rsh") => line.login = rest.split_off_first().cloned(),
                Some("port") => line.pass_to_ssh('p', rest.split_off_first()?),
                Some(name) if with_value.contains(&name) => {
                    line.options.extend([word.clone(), rest.split_off_first()?.clone()]);
                }
                Some(_) => line.options.push(word.clone()),
                None if word.len() > 1 && word.starts_with('-') => {
                    line.parse_letters(&word[1..], &mut rest)?;
                }
                None => line.paths.push(word.clone()),
            }
        }
        Some(line)
    }

    /// Reads short options such as `rP`. The last one can take its value from `rest`.
    fn parse_letters(&mut self, letters: &str, rest: &mut &[String]) -> Option<()> {
        let mut letters = letters.chars();
        while let Some(letter) = letters.next() {
            let attached = letters.as_str();
            let value =
                if attached.is_empty() { rest.first().map(String::as_str) } else { Some(attached) };
            let is_port = value.is_some_and(|value| value.parse::<u16>().is_ok() && !exists(value));
            match letter {
                'P' | 'p' if is_port => self.pass_to_ssh('p', value?),
                'i' | 'J' | 'o' | 'F' => self.pass_to_ssh(letter, value?),
                'e' => self.login = Some(value?.to_owned()),
                // The sender compresses by itself.
                'C' => {
                    self.is_corrected = true;
                    continue;
                }
                _ => {
                    self.options.push(format!("-{letter}"));
                    continue;
                }
            }
            if attached.is_empty() {
                *rest = &rest[1..];
            }
            break;
        }
        Some(())
    }

    fn pass_to_ssh(&mut self, letter: char, value: &str) {
        self.for_ssh += &format!(" -{letter} {}", quoted(OsStr::new(value)));
        self.is_corrected = true;
    }

    /// Turns `web1` or `web1/srv` into a host, where the `typed` command needs one.
    fn add_colon(&mut self, typed: &str) {
        if self.paths.iter().any(|path| is_remote(path)) {
            return;
        }
        let (("get" | "ls", [word, ..]) | ("send", [_, .., word])) = (typed, &mut self.paths[..])
        else {
            return;
        };
        let (host, path) = word.split_at(word.find('/').unwrap_or(word.len()));
        let is_like_file = host.matches('.').count() == 1 && !host.contains('@');
        let lacks_source = typed == "get" && path.is_empty();
        if host.starts_with(char::is_alphanumeric)
            && !exists(host)
            && !is_like_file
            && !lacks_source
        {
            *word = format!("{host}:{path}");
            self.is_corrected = true;
        }
    }

    /// Turns `gpu1:/data web1:` into `--from gpu1 /data web1:`. Returns whether the paths have that
    /// form.
    fn name_source_host(&mut self) -> bool {
        let parse = |path: &String| HostPath::parse(path.as_ref()).ok().flatten();
        let hosts: Option<Vec<_>> = self.paths.iter().map(parse).collect();
        let Some([first, others @ .., last]) = hosts.as_deref() else { return false };
        // The destination can be missing behind several sources.
        if last.login() == first.login() {
            return false;
        }
        if first.path.as_os_str().is_empty() || self.paths.iter().any(|path| exists(path)) {
            return false;
        }

        let further = others.iter().take_while(|other| other.login() == first.login());
        for (typed, source) in self.paths.iter_mut().zip([first].into_iter().chain(further)) {
            *typed = source.path.display().to_string();
        }
        let login = HostPath { path: Default::default(), ..first.clone() }.to_string();
        self.options.extend(["--from".to_owned(), login.trim_end_matches(':').to_owned()]);
        self.is_corrected = true;
        true
    }

    /// Returns the command that copies in the direction of the paths.
    fn command(&self, typed: &str, direction: CopyDirection) -> Option<&'static str> {
        let (first, last) = match &self.paths[..] {
            [only] if is_remote(only) && typed == "ls" => return Some("ls"),
            [only] if is_remote(only) && direction != CopyDirection::Upload => return Some("get"),
            [first, .., last] if typed != "ls" => (first, last),
            _ => return None,
        };

        // Against the direction of the command, the user can also have swapped source and
        // destination.
        if exists(first) && is_remote(last) {
            let may_be_swapped = direction == CopyDirection::Download && !is_only_host(last);
            return (!may_be_swapped).then_some("send");
        }
        if is_remote(first) && !is_remote(last) {
            let (_, name) = first.rsplit_once([':', '/'])?;
            let is_like_download = last == "." && !name.is_empty() && !exists(name);
            let may_be_swapped =
                direction == CopyDirection::Upload && exists(last) && !is_like_download;
            return (!may_be_swapped).then_some("get");
        }
        let is_local = exists(first) && !self.paths.iter().any(|path| is_remote(path));
        (is_local && direction == CopyDirection::Either).then_some("rsync")
    }

    /// Returns whether `send` would write to a remote path that scp would read, because it is not
    /// the last one.
    fn has_doubtful_destination(&self) -> bool {
        let mut before_last = self.paths.iter().rev().skip(1);
        before_last.any(|path| is_remote(path) && !is_only_host(path))
    }

    fn into_words(self, command: &str) -> Vec<String> {
        let mut words = vec!["octopii".to_owned(), command.to_owned()];
        if self.login.is_some() || !self.for_ssh.is_empty() {
            let login = self.login.or_else(|| std::env::var("OCTOPII_SSH").ok());
            words.push("-e".to_owned());
            words.push(format!("{}{}", login.as_deref().unwrap_or("ssh"), self.for_ssh));
        }
        words.extend(self.options);
        words.extend(self.paths);
        words
    }
}

fn exists(word: &str) -> bool {
    Path::new(word).symlink_metadata().is_ok()
}

fn is_remote(word: &str) -> bool {
    word.split_once(':').is_some_and(|(host, _)| !host.contains('/')) && !exists(word)
}

/// Returns whether a remote path has nothing behind its host. Nobody names a source that way.
fn is_only_host(path: &str) -> bool {
    path.ends_with(':')
}
