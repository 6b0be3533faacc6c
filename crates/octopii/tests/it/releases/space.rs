//! Small disks: versions that do not fit, leftovers, and the way back.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii::Code;
use octopii::identity::{PeerRole, Rights};
use octopii::testing;
use octopii::transfer::TransferOptions;
use octopii::vfs::{RealVfs, Vfs};
use octopii_testkit::{eventually, simulated, world};
use octopii_vfs::VfsLayer;

use super::{World, client, noise, run, tree};
use crate::{SOON, fixture};

const FILE: usize = 100_000;

/// A disk with `capacity` bytes for the files of releases below `dir`, beyond the `reserve` that
/// transfers leave.
#[derive(Debug)]
struct SmallDisk {
    dir: PathBuf,
    capacity: usize,
    reserve: u64,
}

impl VfsLayer for SmallDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        if !path.starts_with(&self.dir) {
            return RealVfs.free_space(path);
        }
        Ok(self.reserve + self.capacity.saturating_sub(used(&self.dir, &mut Vec::new())) as u64)
    }
}

/// Returns the size of the files below `dir`, without the inodes that were `seen`. They can vanish
/// meanwhile.
fn used(dir: &Path, seen: &mut Vec<u64>) -> usize {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(found) if found.is_dir() => bytes += used(&entry.path(), seen),
            Ok(found) if !seen.contains(&found.ino()) => {
                seen.push(found.ino());
                bytes += found.len() as usize;
            }
            _ => {}
        }
    }
    bytes
}

/// Runs a test with one member, which has room for ten files.
async fn run_on_small_disk(test: impl AsyncFnOnce(&World)) {
    // The member compares the calendar with the times of real files.
    world::use_real_calendar();
    let configs = testing::configs(1);
    let config = configs[0].clone();
    let dir = config.data_dir.join("releases");
    let disk =
        SmallDisk { dir, capacity: 10 * FILE + FILE / 2, reserve: config.transfer.min_free_space };
    let node =
        fixture::builder(config).vfs(Arc::new(disk)).start(&fixture::runtime()).await.unwrap();
    node.wait_for_leader(SOON).await.unwrap();
    let releases = client(&configs, PeerRole::Operator, &Rights::default()).releases();
    let home = tempfile::tempdir().unwrap();
    let world = World { nodes: vec![node], configs, home, releases };
    tokio::time::timeout(4 * SOON, Box::pin(test(&world))).await.unwrap();
    world.nodes[0].shutdown().await;
}

fn write_files(world: &World, dir: &str, names: std::ops::Range<usize>) {
    for name in names {
        world.write(&format!("{dir}/{name}"), noise(FILE));
    }
}

/// Leaves what a publisher or a holder leaves when it dies.
fn abandon_copy(repository: &Path, files: usize) -> PathBuf {
    let place = repository.join(format!("incoming/upload-{}", "0".repeat(32)));
    std::fs::create_dir_all(place.join("files")).unwrap();
    std::fs::write(place.join("files/part"), noise(files * FILE)).unwrap();
    place
}

#[simulated]
async fn version_is_refused_before_it_travels_only_for_the_bytes_that_members_lack() {
    run_on_small_disk(async |world| {
        let put = || world.releases.put("site", world.path("build"));
        write_files(world, "build", 0..8);
        put().await.unwrap();
        // The whole version does not fit a second time, but its change does.
        write_files(world, "build", 0..1);
        put().await.unwrap();

        write_files(world, "build", 0..3);
        let error = put().await.unwrap_err();
        assert_eq!(error.code, Code::ResourceExhausted);
        assert!(error.message.contains("node 1 needs 292.97 KiB and has room for 14"), "{error}");
        assert!(tree(&world.configs[0].data_dir.join("releases/site/incoming")).is_empty());
        assert_eq!(world.releases.status("site").await.unwrap().versions().len(), 2);
    })
    .await;
}

#[simulated]
async fn leftovers_of_a_member_show_and_give_way_to_another_release() {
    run_on_small_disk(async |world| {
        let version = world.put("1").await;
        let abandoned = abandon_copy(&world.configs[0].data_dir.join("releases/site"), 6);
        world.releases.switch_to("site", version, None).await.unwrap();
        world.until("the size", |it| it.leftovers().get(&1) > Some(&(6 * FILE as u64))).await;

        write_files(world, "other", 0..2);
        world.releases.put("other", world.path("other")).await.unwrap();
        assert!(abandoned.exists(), "its publisher can still continue");
        write_files(world, "other", 2..8);
        world.releases.put("other", world.path("other")).await.unwrap();
        assert!(!abandoned.exists());
        world.until("the new size", |it| it.leftovers().is_empty()).await;
    })
    .await;
}

#[simulated]
async fn live_upload_never_gives_way() {
    run_on_small_disk(async |world| {
        let repository = world.configs[0].data_dir.join("releases/site");
        write_files(world, "other", 0..6);
        world.releases.put("other", world.path("other")).await.unwrap();
        // Between two attempts, only its record protects an upload.
        write_files(world, "slow", 0..1);
        let slow = world.releases.put("site", world.path("slow")).plan(&super::slowly(10_000));
        let uploads =
            || std::fs::read_dir(repository.join("incoming")).into_iter().flatten().flatten();
        tokio::select! {
            ended = slow.into_future() => panic!("{ended:?}"),
            () = eventually("the upload", async || uploads().count() == 1) => {}
        }
        let live = uploads().next().unwrap().path();
        let abandoned = abandon_copy(&repository, 3);
        for _ in 0..2 {
            write_files(world, "other", 0..1);
            world.releases.put("other", world.path("other")).await.unwrap();
        }
        assert!(live.exists() && !abandoned.exists());
    })
    .await;
}

#[simulated]
async fn follower_with_a_limit_fits_a_disk_for_two_versions() {
    run(1, async |world| {
        let dir = world.path("srv");
        let disk = Arc::new(SmallDisk { dir: dir.clone(), capacity: 5 * FILE, reserve: 0 });
        let options = TransferOptions { min_free_space: 0, ..TransferOptions::default() };
        let follows =
            client(&world.configs, PeerRole::Client, &Rights::default().with_follow("site"));
        let follow = follows.releases_on(disk, options).follow("site", &dir).keep(2);
        let publishing = async {
            let mut versions = Vec::new();
            for _ in 0..4 {
                write_files(world, "build", 0..2);
                versions
                    .push(world.releases.put("site", world.path("build")).await.unwrap().version());
                world.releases.wait("site", *versions.last().unwrap(), SOON).await.unwrap();
            }
            assert_eq!(std::fs::read_dir(dir.join("versions")).unwrap().count(), 2);
            assert!(dir.join(format!("versions/{}", versions[2])).exists());

            let abandoned = abandon_copy(&dir, 2);
            write_files(world, "build", 0..2);
            let next = world.releases.put("site", world.path("build")).await.unwrap().version();
            world.releases.wait("site", next, Duration::from_secs(30)).await.unwrap();
            assert!(!abandoned.exists());
        };
        world.beside(follow, publishing).await;
    })
    .await;
}

#[simulated]
async fn repeated_upload_waits_for_the_copy_of_its_killed_publisher() {
    run(3, async |world| {
        write_files(world, "build", 0..1);
        // This client always begins with the first member, and knows the others only from the
        // cluster.
        let publisher = world.nodes[0].releases();
        let put = || publisher.put("site", world.path("build"));
        let incoming = world.configs[0].data_dir.join("releases/site/incoming");
        let copy = || {
            std::fs::File::open(
                std::fs::read_dir(&incoming).ok()?.next()?.ok()?.path().join("files"),
            )
            .ok()
        };
        tokio::select! {
            ended = put().plan(&super::slowly(10_000)).into_future() => panic!("{ended:?}"),
            () = eventually("the upload", async || copy().is_some()) => {}
        }
        // The transfer of a killed publisher holds this lock until its connection times out.
        let held = copy().unwrap();
        eventually("the lock", async || held.try_lock().is_ok()).await;
        let mut repeated = Box::pin(put().into_future());
        let early = tokio::time::timeout(Duration::from_secs(3), &mut repeated).await;
        assert!(early.is_err(), "another member has received everything again");
        held.unlock().unwrap();
        repeated.await.unwrap();
    })
    .await;
}
