//! What the publishers have ordered, and what must therefore hold on the disks and in the record.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use octopii::release::Release;
use octopii_testkit::{Rng, SimDisk, world};
use octopii_vfs::OpenMode;
use octopii_vfs::internal::read_file;
use octopii_vfs::sim::Survivors;

use super::tree::{self, BUILD, Entry, Tree};

pub(super) const NAME: &str = "site";
pub(super) const KEEP: u16 = 2;

/// Directories with the versions on a follower and on a member.
pub(super) const SITE: &str = "/srv/site";
const SHELF: &str = "/data/releases/site";

pub(super) type Verdict = Result<(), String>;

#[derive(Default)]
pub(super) struct Model {
    pub(super) disks: BTreeMap<String, SimDisk>,
    pub(super) builds: Vec<Tree>,
    /// The build of each version that was seen anywhere.
    versions: BTreeMap<u64, usize>,
    pub(super) acknowledged: BTreeSet<u64>,
    orders: Vec<Order>,
    followers: BTreeMap<String, Follower>,
    /// What the scenario has damaged: a machine, a version and a path in its directory.
    damage: BTreeSet<(String, u64, PathBuf)>,
    /// The member that has lost its disk.
    pub(super) erased: Option<String>,
}

/// A call that can move the head.
struct Order {
    /// `None` for an `undo` without a result.
    build: Option<usize>,
    began: std::time::Duration,
    acknowledged: Option<std::time::Duration>,
    is_refused: bool,
}

#[derive(Default)]
struct Follower {
    checked: BTreeSet<u64>,
    /// Every version that the link has led to.
    seen: BTreeSet<u64>,
    current: Option<u64>,
    /// Whether the hook has ended since the last switch, and whether it has ever begun.
    is_announced: bool,
    has_link: bool,
}

fn place(host: &str, version: u64) -> PathBuf {
    shelf(host).join("versions").join(version.to_string())
}

fn shelf(host: &str) -> &'static Path {
    Path::new(if host.starts_with("node") { SHELF } else { SITE })
}

/// Returns the version of a follower's link.
pub(super) fn current(disk: &SimDisk) -> Option<u64> {
    let target =
        PathBuf::from(disk.vfs().open_dir(SITE.as_ref()).ok()?.read_link("current".as_ref()).ok()?);
    Some(
        target
            .iter()
            .nth(1)
            .and_then(|name| name.to_str()?.parse().ok())
            .expect("a link to a version"),
    )
}

/// Publishers.
impl Model {
    /// Returns the number of the new order.
    pub(super) fn begin_order(&mut self, build: Option<usize>) -> usize {
        self.orders.push(Order {
            build,
            began: world::elapsed(),
            acknowledged: None,
            is_refused: false,
        });
        self.orders.len() - 1
    }

    /// Ends an order with its version, or with an error that promises no change.
    pub(super) fn end_order(&mut self, order: usize, version: Option<u64>) {
        let order = &mut self.orders[order];
        order.build =
            order.build.or(version.and_then(|version| self.versions.get(&version).copied()));
        (order.acknowledged, order.is_refused) =
            (version.map(|_| world::elapsed()), version.is_none());
    }

    pub(super) fn build_of(&self, version: u64) -> Option<usize> {
        self.versions.get(&version).copied()
    }

    pub(super) fn identify(&mut self, version: u64, build: usize) -> Verdict {
        match *self.versions.entry(version).or_insert(build) {
            known if known == build => Ok(()),
            known => Err(format!("version {version} has the builds {known} and {build}")),
        }
    }

    /// Checks a record against the versions that were `acknowledged` before it was read.
    pub(super) fn check_record(&self, release: &Release, acknowledged: &BTreeSet<u64>) -> Verdict {
        let committed = || release.versions().iter().filter(|it| it.committed());
        let has = |version: u64| committed().any(|it| it.version() == version);
        let is_old =
            |version: u64| committed().filter(|it| it.version() > version).count() >= KEEP.into();
        let named = [release.current(), release.previous(), release.staged()].into_iter().flatten();
        if let Some(lost) =
            acknowledged.iter().copied().filter(|it| !is_old(*it)).chain(named).find(|it| !has(*it))
        {
            return Err(format!("the record has lost version {lost}: {release:?}"));
        }
        // Only one member suffers damage.
        let least =
            if self.damage.iter().any(|(host, ..)| host.starts_with("node")) { 1 } else { 2 };
        match committed().find(|it| it.holders().len() < least) {
            Some(version) => Err(format!("too few holders: {version:?}")),
            None => Ok(()),
        }
    }

    /// Returns each version and holder whose copy would not survive a power cut now, with the
    /// reason.
    pub(super) fn doubt_holders(&mut self, release: &Release) -> BTreeMap<(u64, u64), String> {
        let (mut images, mut doubts) = (BTreeMap::new(), BTreeMap::new());
        for (version, node) in release
            .versions()
            .iter()
            .flat_map(|it| it.holders().iter().map(|node| (it.version(), *node)))
        {
            let host = format!("node{node}");
            let disk = self.disks[&host].clone();
            let image = images.entry(node).or_insert_with(|| disk.after_crash(Survivors::Nothing));
            let manifest = place(&host, version).join("manifest");
            let [live, durable] =
                [&disk, &*image].map(|it| read_file(&*it.vfs(), &manifest, 1 << 20).ok());
            let verdict = match live == durable
                || self.damage.contains(&(host.clone(), version, "manifest".into()))
            {
                true => self.check_copy(&host, image, version),
                false => Err(format!("the manifest of version {version} on {host} is not durable")),
            };
            if let Err(doubt) = verdict
                && self.erased != Some(host)
            {
                doubts.insert((version, node), doubt);
            }
        }
        doubts
    }

    /// Checks that the last order has set the head, and that no follower has switched without an
    /// order.
    pub(super) fn check_orders(&self, head: u64) -> Verdict {
        let last =
            self.orders.iter().filter(|it| it.acknowledged.is_some()).map(|it| it.began).max();
        let mut possible = self.orders.iter().filter(|it| !it.is_refused);
        for version in self.followers.values().flat_map(|it| &it.seen) {
            if !possible.clone().any(|it| it.build == self.build_of(*version)) {
                return Err(format!(
                    "a follower has switched to version {version} without an order"
                ));
            }
        }
        let is_latest = |it: &Order| it.acknowledged.is_none() || it.acknowledged >= last;
        match possible
            .any(|it| is_latest(it) && (it.build.is_none() || it.build == self.build_of(head)))
        {
            true => Ok(()),
            false => {
                Err(format!("the head is version {head}, although a later order was acknowledged"))
            }
        }
    }
}

/// Followers.
impl Model {
    /// Checks what a reader of `current` sees on `disk`, which is the follower's own or a possible
    /// one after a crash.
    pub(super) fn check_reader(&mut self, host: &str, disk: &SimDisk) -> Verdict {
        let follower = self.followers.entry(host.to_owned()).or_default();
        match current(disk) {
            None if follower.has_link => Err(format!("{host} has lost its link")),
            None => Ok(()),
            Some(version) if !follower.checked.contains(&version) => {
                Err(format!("{host} has switched to version {version} without its check"))
            }
            Some(version) => self.check_copy(host, disk, version),
        }
    }

    /// Notes a switch.
    pub(super) fn observe(&mut self, host: &str) {
        let (now, follower) =
            (current(&self.disks[host]), self.followers.entry(host.to_owned()).or_default());
        follower.is_announced &= std::mem::replace(&mut follower.current, now) == now;
        follower.seen.extend(now);
    }

    pub(super) fn check_hook(&mut self, host: &str, version: u64) -> Verdict {
        self.followers.entry(host.to_owned()).or_default().checked.insert(version);
        self.check_copy(host, &self.disks[host].clone(), version)
    }

    /// The switch must be durable before the hook tells anyone of it.
    pub(super) fn begin_hook(&mut self, host: &str, version: u64) -> Verdict {
        match current(&self.disks[host].after_crash(Survivors::Nothing)) {
            durable if durable == Some(version) => Ok(()),
            durable => Err(format!(
                "{host} runs the hook for version {version}, but {durable:?} is durable"
            )),
        }
    }

    pub(super) fn end_hook(&mut self, host: &str) {
        self.observe(host);
        let follower = self.followers.get_mut(host).unwrap();
        (follower.is_announced, follower.has_link) = (true, true);
    }

    /// Returns whether a follower has switched to `version`, and has run its hook since.
    pub(super) fn has_reached(&self, host: &str, version: u64) -> bool {
        self.followers.get(host).is_some_and(|it| it.current == Some(version) && it.is_announced)
    }
}

/// Copies.
impl Model {
    /// Checks that a copy equals one build, apart from the damage by the scenario.
    fn check_copy(&mut self, host: &str, disk: &SimDisk, version: u64) -> Verdict {
        let found = tree::read(&*disk.vfs(), &place(host, version).join("files"))
            .map_err(|error| format!("version {version} on {host}: {error}"))?;
        let build = match found.get(Path::new(BUILD)) {
            Some(Entry::File(_, number)) if number.len() == 1 => usize::from(number[0]),
            other => {
                return Err(format!(
                    "{BUILD} of version {version} on {host} is {}",
                    tree::describe(other)
                ));
            }
        };
        self.identify(version, build)?;
        let expected = &self.builds[build];
        if found == *expected {
            return Ok(());
        }
        let damage =
            || self.damage.iter().filter(|it| it.0 == host && it.1 == version).map(|it| &it.2);
        // A repair has its unfinished files beside the damaged ones.
        let is_excused = |path: &Path| {
            let is_hidden =
                path.iter().any(|name| name.as_encoded_bytes().starts_with(b".octopii-"));
            damage().any(|damaged| is_hidden || *damaged == Path::new("files").join(path))
        };
        let mut paths = found.keys().chain(expected.keys());
        paths.find(|path| found.get(*path) != expected.get(*path) && !is_excused(path)).map_or(
            Ok(()),
            |path| {
                let [found, expected] =
                    [&found, expected].map(|tree| tree::describe(tree.get(path)));
                Err(format!(
                    "{} of version {version} on {host} is {found}, not {expected}",
                    path.display()
                ))
            },
        )
    }

    /// Removes or changes a file of a version, if the machine has one.
    pub(super) fn damage(&mut self, host: &str, rng: &mut Rng) {
        let (disk, path) =
            (&self.disks[host], Path::new(rng.pick(&["files/a", "files/dir/b", "manifest"])));
        let (vfs, root) = (disk.vfs(), disk.vfs().open_dir("/".as_ref()).unwrap());
        let names = root.names(&shelf(host).join("versions")).unwrap_or_default();
        let versions = names.iter().map(|name| name.to_str().unwrap().parse::<u64>().unwrap());
        let file =
            |version| Some((version, root.attributes(&place(host, version).join(path)).ok()?));
        let files: Vec<_> = versions.filter_map(file).collect();
        let Some(&(version, found)) = files.get(rng.below(files.len() as u64) as usize) else {
            return;
        };
        let (at, kind) = (place(host, version).join(path), rng.below(3));
        tracing::info!("damage {kind} to {} on {host}", at.display());
        match kind {
            0 => vfs.remove_file(&at).unwrap(),
            // Bit rot leaves the size and the time.
            1 if found.len > 0 => disk.flip(&at, rng.below(found.len) as usize, 1),
            _ => {
                vfs.open(&at, OpenMode::ReadWrite)
                    .unwrap()
                    .write_all_at(b"overwritten", 0)
                    .unwrap();
            }
        }
        // Other versions share the file.
        let shared = files
            .iter()
            .filter(|(other, it)| *other == version || (kind != 0 && it.id == found.id));
        self.damage.extend(shared.map(|(version, _)| (host.to_owned(), *version, path.to_owned())));
    }

    /// Ends the excuses for the members, which have verified and repaired their copies.
    pub(super) fn expect_repairs(&mut self) {
        self.damage.retain(|(host, ..)| !host.starts_with("node"));
    }
}
