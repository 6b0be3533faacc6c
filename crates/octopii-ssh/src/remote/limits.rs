//! Holds a source host to its permits.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use octopii_rpc::{Bincode, Codec};
use octopii_transfer::internal::Precedence;
use octopii_transfer::{Exclude, Refusal, TreeTerms, decode_name};

use crate::error::Error;
use crate::node::NOT_REQUESTED;
use crate::protocol::message::REMOVED;
use crate::protocol::permits::{Permit, Permits};

#[derive(Debug)]
pub(super) struct PermitEnforcer {
    items: BTreeMap<OsString, PermittedItem>,
    pub(super) links: bool,
    pub(super) precedence: Precedence,
    max_delete: Option<u64>,
    /// Whether `max_delete` is for all transfers of a directory together. A source host could
    /// otherwise empty it with many transfers.
    counts_removals: bool,
    link_dest: Vec<PathBuf>,
}

#[derive(Debug)]
struct PermittedItem {
    /// Position among the permits.
    position: usize,
    /// `None` for a file.
    exclude: Option<Exclude>,
    removed: AtomicU64,
}

impl PermitEnforcer {
    pub(super) fn decode(job: &[u8]) -> Result<Self, Error> {
        let permits: Permits = Bincode::decode(job).map_err(Error::failed)?;
        let mut items = BTreeMap::new();
        for (position, Permit { name, exclude, removed }) in permits.items.into_iter().enumerate() {
            let exclude = exclude.map(Exclude::from);
            items.insert(name, PermittedItem { position, exclude, removed: removed.into() });
        }

        Ok(Self {
            items,
            links: permits.links,
            precedence: Precedence {
                modes: permits.source_modes,
                links: permits.explicit_links,
                only_compares: permits.only_compares,
            },
            max_delete: permits.max_delete,
            counts_removals: permits.max_delete.is_some() && !permits.is_watch,
            link_dest: permits.link_dest.into_iter().map(PathBuf::from).collect(),
        })
    }

    /// Fails unless a file can have the `offered` name.
    pub(super) fn check_file(&self, offered: Option<&str>) -> Result<(), Refusal> {
        match offered.is_some_and(|name| self.permits_file(&decode_name(name))) {
            true => Ok(()),
            false => Err(Refusal::rejected(NOT_REQUESTED)),
        }
    }

    pub(super) fn permits_file(&self, name: &OsStr) -> bool {
        self.item(name).is_some_and(|item| item.exclude.is_none())
    }

    /// Fails unless a directory can have this name.
    pub(super) fn check_directory(&self, name: &Path) -> Result<(), Refusal> {
        match self.item(name) {
            Some(PermittedItem { exclude: Some(_), .. }) => Ok(()),
            _ => Err(Refusal::rejected(NOT_REQUESTED)),
        }
    }

    /// Adds the limits of a permitted directory to its `terms`.
    pub(super) fn restrict(&self, name: &Path, terms: &mut TreeTerms) {
        terms.precedence = Some(self.precedence);
        let Some(item) = self.item(name) else { return };
        terms.exclude = item.exclude.clone().unwrap_or_default();
        terms.max_delete =
            self.max_delete.map(|most| most.saturating_sub(item.removed.load(Relaxed)));
        terms.link_dest.clone_from(&self.link_dest);
    }

    pub(super) fn count_removal(&self, name: &Path) {
        if self.counts_removals
            && let Some(item) = self.item(name)
        {
            item.removed.fetch_add(1, Relaxed);
        }
    }

    /// Tells the command how many entries of a directory are gone, so that a later remote side
    /// continues the count. It uses standard error, because the source host can break the frames.
    /// Blocks.
    pub(super) fn report_removals(&self, name: &Path) {
        let Some(PermittedItem { position, removed, .. }) = self.item(name) else { return };
        let removed = removed.load(Relaxed);
        if removed == 0 {
            return;
        }

        // A single write keeps the line apart from log messages.
        let line = format!("{REMOVED}{position} {removed}\n");
        if let Err(e) = io::stderr().write_all(line.as_bytes()) {
            tracing::debug!(target: "octopii::ssh::remote", "cannot report the number of removals \
                to the client: {e}");
        }
    }

    fn item(&self, name: impl AsRef<OsStr>) -> Option<&PermittedItem> {
        self.items.get(name.as_ref())
    }
}
