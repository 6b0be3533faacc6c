//! Gives each argument its place in the file list.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::transfer::display_path;
use octopii_vfs::{RealVfs, Vfs};

use super::{ArgumentPlace, Errors, Tree, split};
use crate::change::Report;
use crate::error::{Error, ExitCode};
use crate::filter::{Filter, Question};
use crate::lists::RuleFiles;
use crate::options::Options;
use crate::scope::{self, Argument, Role};

impl Tree {
    pub(in crate::source) fn new(
        options: &Options,
        sources: &[OsString],
        report: Report,
    ) -> Result<Self, Error> {
        if let (Some(_), [dir]) = (&options.files_from, sources) {
            RealVfs.open_dir(&Path::new(".").join(dir).join(".")).map_err(|e| {
                Error::new(ExitCode::SELECTION, format!("cannot open {dir:?}: {e}"))
            })?;
        }
        let rule_files = RuleFiles::new(options, Arc::clone(&report));
        let errors = Errors::new(options, report);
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
        let mut latest = None;
        scope::arguments(options, sources, &mut |argument| {
            order += 1;
            let base = Path::new(".").join(&argument.base).components().collect::<PathBuf>();
            let parent = argument.name.parent().map(Path::to_owned);
            // Long lists have many arguments in each directory.
            latest.take_if(|(known, dir, _): &mut (Arc<Path>, _, _)| {
                **known != *base || *dir != parent
            });
            let (base, _, filter) = latest
                .get_or_insert_with(|| (base.as_path().into(), parent, filter.at(&base)))
                .clone();
            if let Err(Error { message: why, .. }) = tree.add(
                &argument,
                ArgumentPlace { order, base, role: argument.role, filter, id: None },
            ) {
                tree.errors.gap(why);
            }
        })?;
        tree.layers.get_mut().clear();
        Ok(tree)
    }

    fn add(
        &mut self,
        Argument { name, implies_root, .. }: &Argument,
        mut place: ArgumentPlace,
    ) -> Result<(), Error> {
        if *implies_root
            && self.options.implied_dirs
            && !self.has_root()
            && place.base.is_dir()
            && *name != Path::new("")
            && !place.filter.excludes(Question::Hide, Path::new("."), true)
        {
            if self.options.dirs {
                self.arguments += 1;
                self.insert(Path::new(""), ArgumentPlace { role: Role::Implied, ..place.clone() });
            } else {
                self.errors.notice("skipping directory .".to_owned());
            }
        }
        let options = &self.options;
        let implied = name.ancestors().skip(1).collect::<Vec<_>>();
        let typed_rules = place.filter.clone();
        if options.relative {
            let above =
                place.filter.scan_above(Path::new(""), &|path| self.rule_files.read(path))?;
            place.filter = implied.iter().rev().try_fold(above, |filter, dir| {
                filter.enter(dir, &|path| self.rule_files.read(path))
            })?;
        }
        let found = match self.open_place(&Arc::new(place.clone()), name) {
            Err(e) => {
                let why = format!("cannot read the source {:?}: {e}", place.base.join(name));
                if e.kind() != ErrorKind::NotFound || !place.base.is_dir() {
                    return Err(Error::new(ExitCode::PARTIAL, why));
                } else if !options.ignore_missing_args {
                    self.errors.once(why);
                }
                return Ok(());
            }
            Ok(found) => found,
        };
        let hides = |filter: &Filter| filter.excludes(Question::Hide, name, found.is_dir());
        if *name != Path::new("") && hides(&place.filter) {
            // The rule files of a directory count only once that directory is in the list.
            let is_listed =
                options.implied_dirs && implied.len() > 1 && (options.dirs || !found.is_dir());
            if is_listed && !hides(&typed_rules) {
                self.arguments += 1;
                self.insert_above(name, &ArgumentPlace { filter: typed_rules, ..place });
            }
            return Ok(());
        } else if found.is_dir() && !options.dirs {
            let name = if *name == Path::new("") { Path::new(".") } else { name };
            self.errors.notice(format!("skipping directory {}", display_path(name)));
            return Ok(());
        } else if found.has_content && !options.relative {
            place.filter = place.filter.scan_above(name, &|path| self.rule_files.read(path))?;
        }
        self.arguments += 1;
        self.insert_above(name, &place);
        self.insert(
            name,
            ArgumentPlace { id: found.has_content.then_some(found.status.attributes.id), ..place },
        );
        Ok(())
    }

    fn insert_above(&mut self, name: &Path, place: &ArgumentPlace) {
        for dir in name.ancestors().skip(1).filter(|dir| *dir != Path::new("")) {
            self.insert(dir, ArgumentPlace { role: Role::Implied, ..place.clone() });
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
