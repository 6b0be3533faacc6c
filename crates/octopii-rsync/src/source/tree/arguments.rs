//! Gives each argument its place in the file list.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::display_path;
use octopii_vfs::{RealVfs, Vfs};

use super::{ArgumentPlace, SourceErrorReporter, SourceTree, split};
use crate::change::ChangeCallback;
use crate::error::{Error, ExitCode, describe};
use crate::options::Options;
use crate::selection::filter::{Filter, HideOrProtect};
use crate::selection::lists::RuleFiles;
use crate::selection::scope::{self, PathRole, SourceArgument};

/// The directory of an argument.
struct ArgumentDir {
    base: Arc<Path>,
    parent: Option<PathBuf>,
    filter: Filter,
}

impl SourceTree {
    pub(in crate::source) fn new(
        options: &Options,
        sources: &[OsString],
        report: ChangeCallback,
    ) -> Result<Self, Error> {
        if let (Some(_), [dir]) = (&options.files_from, sources) {
            RealVfs.open_dir(&Path::new(".").join(dir).join(".")).map_err(|e| {
                Error::new(ExitCode::SELECTION, format!("cannot open {dir:?}: {}", describe(&e)))
            })?;
        }

        let rule_files = RuleFiles::new(options, Arc::clone(&report));
        let errors = SourceErrorReporter::new(options, report);
        let mut tree = Self {
            options: options.clone(),
            arguments: Default::default(),
            places: Default::default(),
            layers: Default::default(),
            content: Default::default(),
            checked: Default::default(),
            rule_files,
            errors,
        };

        let filter = scope::filter(options)?;
        let mut order = 0;
        let mut latest: Option<ArgumentDir> = None;
        scope::arguments(options, sources, &mut |argument| {
            let base: PathBuf = Path::new(".").join(&argument.base).components().collect();
            let parent = argument.name.parent().map(Path::to_owned);
            // Long lists have many arguments in each directory, which share its base and rules.
            latest.take_if(|dir| *dir.base != *base || dir.parent != parent);
            let dir = latest.get_or_insert_with(|| ArgumentDir {
                filter: filter.at(&base),
                base: base.into(),
                parent,
            });

            order += 1;
            let place = ArgumentPlace {
                order,
                base: Arc::clone(&dir.base),
                role: argument.role,
                filter: dir.filter.clone(),
                id: None,
            };
            if let Err(error) = tree.add(&argument, place) {
                tree.errors.gap(error.message);
            }
        })?;

        tree.layers.get_mut().clear();
        Ok(tree)
    }

    fn add(&mut self, argument: &SourceArgument, mut place: ArgumentPlace) -> Result<(), Error> {
        let name = &argument.name;
        let is_root = *name == Path::new("");
        if argument.implies_root && !is_root {
            self.imply_root(&place);
        }

        let typed_rules = place.filter.clone();
        if self.options.relative {
            place.filter = self.rules_above(name, &place.filter)?;
        }

        let found = match self.open_place(&Arc::new(place.clone()), name) {
            Ok(found) => found,
            Err(error) => return self.report_unreadable(&place.base, name, &error),
        };

        let options = &self.options;
        let is_dir = found.is_dir();
        if !is_root && place.filter.excludes(HideOrProtect::Hide, name, is_dir) {
            // The rule files of a directory count only once that directory is in the list.
            let has_parents = name.ancestors().count() > 2;
            let lists_parents = options.implied_dirs && has_parents && (options.dirs || !is_dir);
            if lists_parents && !typed_rules.excludes(HideOrProtect::Hide, name, is_dir) {
                self.arguments += 1;
                self.insert_above(name, &ArgumentPlace { filter: typed_rules, ..place });
            }
            return Ok(());
        }

        if is_dir && !options.dirs {
            let name = if is_root { Path::new(".") } else { name };
            self.errors.notice(format!("skipping directory {}", display_path(name)));
            return Ok(());
        }

        if found.has_content && !options.relative {
            place.filter = place.filter.scan_above(name, &|path| self.rule_files.read(path))?;
        }
        let id = found.has_content.then_some(found.file_id());
        self.arguments += 1;
        self.insert_above(name, &place);
        self.insert(name, ArgumentPlace { id, ..place });
        Ok(())
    }

    /// Lists the base itself, for an argument that begins with it.
    fn imply_root(&mut self, place: &ArgumentPlace) {
        if !self.options.implied_dirs || self.has_root() || !place.base.is_dir() {
            return;
        }
        if place.filter.excludes(HideOrProtect::Hide, Path::new("."), true) {
            return;
        }

        if self.options.dirs {
            self.arguments += 1;
            self.insert(Path::new(""), ArgumentPlace { role: PathRole::Implied, ..place.clone() });
        } else {
            self.errors.notice("skipping directory .".to_owned());
        }
    }

    /// Adds the rule files of all directories above `name` to `filter`.
    fn rules_above(&self, name: &Path, filter: &Filter) -> Result<Filter, Error> {
        let mut filter = filter.scan_above(Path::new(""), &|path| self.rule_files.read(path))?;
        let parents: Vec<_> = name.ancestors().skip(1).collect();
        for dir in parents.into_iter().rev() {
            filter = filter.enter(dir, &|path| self.rule_files.read(path))?;
        }
        Ok(filter)
    }

    /// Fails unless the argument is only missing. Any other cause can hide entries that exist, and
    /// `--delete` must then not remove their copies.
    fn report_unreadable(&self, base: &Path, name: &Path, error: &io::Error) -> Result<(), Error> {
        let why = format!("cannot read the source {:?}: {}", base.join(name), describe(error));
        let is_missing = error.kind() == ErrorKind::NotFound && base.is_dir();
        if !is_missing {
            return Err(Error::new(ExitCode::PARTIAL, why));
        }

        if !self.options.ignore_missing_args {
            self.errors.once(why);
        }
        Ok(())
    }

    fn insert_above(&mut self, name: &Path, place: &ArgumentPlace) {
        for dir in name.ancestors().skip(1).filter(|dir| *dir != Path::new("")) {
            self.insert(dir, ArgumentPlace { role: PathRole::Implied, ..place.clone() });
        }
    }

    fn insert(&mut self, path: &Path, place: ArgumentPlace) {
        let (parent, name) = split(path);
        let places = self.places.entry(parent.into()).or_default().entry(name.into()).or_default();
        if !places.iter().any(|known| known.role == place.role && known.base == place.base) {
            places.push(Arc::new(place));
        }
    }
}
