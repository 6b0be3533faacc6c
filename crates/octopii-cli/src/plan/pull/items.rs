//! Turns what a peer has found for the sources of `octopii get` into items.

use std::path::{Path, PathBuf};

use octopii::transfer::{Exclude, decode_name, encode_name};
use octopii_copy::internal::{
    CopyPlan, FetchPlanner, Found, FoundKind, Item, ItemKind, Landing, Mode, SharedSources,
};
use octopii_ssh::internal::PeerName;

use super::{FetchPlan, FetchSource};
use crate::exit::Failure;
use crate::plan::patterns::TransferEnd;

impl FetchPlanner for FetchPlan {
    async fn plan(
        &self,
        position: usize,
        found: Vec<Vec<Found>>,
        peer: &SharedSources<'_>,
    ) -> Result<CopyPlan, Failure> {
        let sources = &self.groups[position].sources;
        let mut items = Vec::from_iter(self.digest.map(|it| sources[0].item(ItemKind::Digest(it))));
        for (source, found) in sources.iter().zip(found) {
            match self.items_of(source, found, peer).await {
                Ok(own) => items.extend(own),
                Err(failure) if !self.has_several_sources() => return Err(failure),
                Err(failure) => items.push(source.item(ItemKind::Unusable(failure))),
            }
        }

        let mode = if self.is_watch { Mode::Watch } else { Mode::Copy };
        Ok(CopyPlan { items, options: sources[0].options.clone(), mode, reporting: self.reporting })
    }
}

impl FetchPlan {
    /// Returns at least one item. Fails if the source as a whole cannot be fetched.
    async fn items_of(
        &self,
        source: &FetchSource,
        mut found: Vec<Found>,
        peer: &SharedSources<'_>,
    ) -> Result<Vec<Item>, Failure> {
        let typed = source.path.as_deref().unwrap_or(Path::new(""));
        let is_match = !matches!(&found[..], [itself] if itself.path == typed);
        if is_match {
            self.select_matches(typed, &mut found)
                .map_err(|e| self.with_host(&source.argument, e))?;
        }
        // The only match must be certain.
        if let Some(error) = found.iter().find_map(Found::error)
            && (found.len() == 1 || self.needs_one)
        {
            return Err(error.clone());
        }
        if self.needs_one && found.len() > 1 {
            return Err(Failure::failed(format!(
                "{:?} matches {} entries: end the destination with a slash, and leave out --as, \
                 --files-from and --watch",
                encode_name(typed),
                found.len()
            )));
        }

        let mut items = Vec::new();
        for found in found {
            let mut item = source.item(ItemKind::Unknown);
            item.path = found.path.clone().into();
            item.size = found.size;
            if is_match && !self.needs_one {
                land_inside(&mut item);
            }
            item.kind = match self.kind_of(&source.argument, &mut item, found, peer).await {
                Ok(kind) => kind,
                Err(failure) if !is_match || self.needs_one => return Err(failure),
                Err(failure) => ItemKind::Unusable(failure),
            };
            items.push(item);
        }
        Ok(items)
    }

    /// Adds the `argument` to an error under `--by-host`, where all hosts have the same paths.
    fn with_host(&self, argument: &PeerName, failure: Failure) -> Failure {
        if !self.is_by_host {
            return failure;
        }
        Failure::new(failure.kind(), format_args!("{argument}: {failure}"))
    }

    /// Leaves out the matches that the patterns exclude. Fails if none is left.
    fn select_matches(&self, typed: &Path, found: &mut Vec<Found>) -> Result<(), Failure> {
        let exclude = self.patterns.inside_remote(Path::new(""))?;
        found.retain(|found| {
            let name = Path::new(Path::new(&found.path).file_name().unwrap_or_default());
            let is_directory = found.is_directory();
            matches!(found.kind, FoundKind::Missing(_)) || !exclude.matches(name, is_directory)
        });
        if !found.is_empty() {
            return Ok(());
        }
        let or = if exclude == Exclude::default() { "" } else { ", or every match is excluded" };
        let typed = encode_name(typed);
        Err(Failure::failed(format!("nothing matches {typed:?}{or}: `octopii ls` lists the files")))
    }

    /// Checks an item, and gives it its patterns.
    async fn kind_of(
        &self,
        argument: &PeerName,
        item: &mut Item,
        found: Found,
        peer: &SharedSources<'_>,
    ) -> Result<ItemKind, Failure> {
        let (kind, real) = match found.kind {
            FoundKind::File => (ItemKind::File, PathBuf::new()),
            FoundKind::Directory(real) => (ItemKind::Directory, real.into()),
            FoundKind::Unknown => (ItemKind::Unknown, PathBuf::new()),
            FoundKind::Refused(error) | FoundKind::Unusable(error) | FoundKind::Missing(error) => {
                return Err(error);
            }
        };
        self.claim_name(item).map_err(|e| self.with_host(argument, e))?;
        let path = &item.path;
        // Also for a file, which can have become a directory by its turn.
        let mut exclude = self.patterns.inside_remote(path)?;
        if matches!(kind, ItemKind::File) && self.list.is_none() {
            item.options.set_exclude(exclude);
            return Ok(kind);
        }

        let entries = async |below: &Path| peer.entries(&path.join(below)).await;
        self.patterns.check_whole_path(&real, path, TransferEnd::Source)?;
        self.patterns.check_readings(path, true, &entries).await?;
        if let Some(list) = &self.list {
            exclude.select(list.select_remote(path, &real, &entries).await);
        }
        item.options.set_exclude(exclude);
        Ok(kind)
    }

    /// Fails if an earlier source has the same copy. With `replace`, the second would destroy the
    /// first.
    fn claim_name(&self, item: &Item) -> Result<(), Failure> {
        let destination = item.landing.as_ref().and_then(|it| it.destination.as_deref());
        let name = item.path.file_name().unwrap_or_default();
        if destination.is_none_or(|dir| self.copies.borrow_mut().insert(dir.join(name))) {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "{:?} has the same name as an earlier source: fetch it into another directory; \
             --by-host gives each host its own",
            encode_name(&item.path)
        )))
    }
}

impl FetchSource {
    fn item(&self, kind: ItemKind) -> Item {
        let landing = Landing {
            argument: self.argument.clone(),
            destination: self.destination.clone(),
            restores: self.restores,
            is_match: false,
        };
        let path = self.path.clone().unwrap_or_default();
        Item { path, kind, size: None, options: self.options.clone(), landing: Some(landing) }
    }
}

/// Makes the destination of a match a directory.
fn land_inside(item: &mut Item) {
    let Some(Landing { destination: Some(destination), is_match, .. }) = &mut item.landing else {
        return;
    };
    // After a source with a slash, the plan has split the destination, which would itself become
    // the copy.
    destination.push(decode_name(item.options.name().as_deref().unwrap_or_default()));
    destination.push("");
    item.options.set_name(None);
    *is_match = true;
}
