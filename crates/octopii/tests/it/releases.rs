//! Releases through the library: what a `put` promises, and the traps of similar tools.

mod access;
mod content;
mod followers;
mod holders;
mod rollouts;
mod space;
mod truth;

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroU64;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use octopii::identity::{PeerRole, Rights};
use octopii::internal::local_authority;
use octopii::release::{Follow, Release, Releases};
use octopii::testing::{self, Configs};
use octopii::transfer::TransferPlan;
use octopii::vfs::RealVfs;
use octopii::{Client, Code, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_files::internal::direct;
use octopii_testkit::{eventually, simulated, world};
use tempfile::TempDir;

use crate::{SOON, fixture, plain_node, soon};

struct World {
    nodes: Vec<OctopiiNode>,
    configs: Configs,
    home: TempDir,
    /// Those of an operator.
    releases: Releases,
}

async fn run(members: usize, test: impl AsyncFnOnce(&World)) {
    // Members and followers compare the calendar with the times of real files.
    world::use_real_calendar();
    let configs = testing::configs(members);
    let mut nodes = Vec::new();
    for config in configs.iter() {
        nodes.push(fixture::start(config.clone()).await.unwrap());
    }
    nodes[0].wait_for_leader(SOON).await.unwrap();
    let releases = client(&configs, PeerRole::Operator, &Rights::default()).releases();
    let home = tempfile::tempdir().unwrap();
    let world = World { nodes, configs, home, releases };
    tokio::time::timeout(4 * SOON, Box::pin(test(&world))).await.unwrap();
    for node in &world.nodes {
        node.shutdown().await;
    }
}

fn client(configs: &Configs, role: PeerRole, rights: &Rights) -> Client {
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { unreachable!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_with(100, role, rights).unwrap();
    fixture::client(&identity, configs.iter().map(|config| config.bind), SOON)
}

impl World {
    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn with(&self, rights: &Rights) -> Releases {
        client(&self.configs, PeerRole::Client, rights).releases()
    }

    /// Publishes `build`, with `text` in two files.
    async fn put(&self, text: &str) -> u64 {
        self.write("build/a", text);
        self.write("build/sub/b", text);
        self.releases.put("site", self.path("build")).keep(1).await.unwrap().version()
    }

    /// Returns a follower of `site` in `srv`, with its own client.
    fn follow(&self) -> Follow {
        self.with(&Rights::default().with_follow("site")).follow("site", self.path("srv"))
    }

    /// Runs `work` beside a follower.
    async fn beside<T>(&self, follow: Follow, work: impl Future<Output = T>) -> T {
        tokio::select! {
            ended = follow.into_future() => panic!("the follower has ended: {ended:?}"),
            outcome = Box::pin(work) => outcome,
        }
    }

    async fn until(&self, what: &str, condition: impl Fn(&Release) -> bool) -> Release {
        let check = async || match self.releases.status("site").await {
            Ok(release) if condition(&release) => Ok(release),
            other => Err(other),
        };
        soon(what, Box::pin(eventually(what, check))).await
    }

    async fn until_all_hold(&self) {
        let is_everywhere =
            |it: &Release| it.versions().iter().all(|it| it.holders().len() == self.nodes.len());
        self.until("all holders", is_everywhere).await;
    }

    fn copy(&self, member: usize, version: u64) -> PathBuf {
        self.configs[member].data_dir.join(format!("releases/site/versions/{version}/files"))
    }
}

/// Returns the content of each file and the target of each link.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (name, kind) = (PathBuf::from(entry.file_name()), entry.file_type().unwrap());
        if kind.is_dir() {
            found.extend(
                tree(&entry.path()).into_iter().map(|(path, content)| (name.join(path), content)),
            );
            found.insert(name, b"directory".to_vec());
        } else if kind.is_symlink() {
            found.insert(
                name,
                format!("link to {}", fs::read_link(entry.path()).unwrap().display()).into(),
            );
        } else {
            found.insert(name, fs::read(entry.path()).unwrap_or_default());
        }
    }
    found
}

/// Changes a file in its place, and keeps its mode and time.
fn overwrite(path: &Path, content: &str) {
    let before = fs::metadata(path).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(path, content).unwrap();
    fs::File::open(path).unwrap().set_modified(before.modified().unwrap()).unwrap();
    fs::set_permissions(path, before.permissions()).unwrap();
}

fn replace_with_a_file(dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::write(dir, "").unwrap();
}

fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    octopii_testkit::Rng::labelled(rand::random(), "noise").fill(&mut bytes);
    bytes
}

fn slowly(bytes_per_second: u64) -> TransferPlan {
    let mut plan = TransferPlan::push();
    plan.set_rate_limit(NonZeroU64::new(bytes_per_second));
    plan
}

#[tokio::test]
async fn acknowledged_version_outlives_a_member_and_stays_out_of_the_log() {
    run(3, async |world| {
        let (model, build) = (noise(1_500_000), world.path("build"));
        world.write("build/model", &model);
        world.write("build/empty file", "");
        fs::create_dir(build.join("empty directory")).unwrap();
        fs::set_permissions(
            world.write("build/bin/run", "#!/bin/sh"),
            fs::Permissions::from_mode(0o4755),
        )
        .unwrap();
        symlink("/usr/bin/python3", build.join("bin/python")).unwrap();
        symlink("../../missing", build.join("bin/lost")).unwrap();
        let published = world.nodes[1].releases().put("site", &build).await.unwrap();
        assert_eq!(
            (published.is_new(), published.files(), published.bytes()),
            (true, 5, 1_500_009)
        );
        let holders = (0..3).filter(|at| world.copy(*at, published.version()).exists());
        assert!(holders.count() >= 2);

        world.nodes[1].shutdown().await;
        assert_eq!(
            world.releases.get("site", None, world.path("copy")).await,
            Ok(published.version())
        );
        assert!(tree(&world.path("copy")) == tree(&build));
        assert_eq!(fs::metadata(world.path("copy/bin/run")).unwrap().mode() & 0o7777, 0o555);
        let outside = tree(&world.configs[1].data_dir)
            .into_iter()
            .filter(|(path, _)| !path.starts_with("releases"));
        for (path, content) in outside {
            if content.len() < model.len() {
                continue;
            }
            // Most of a log is preallocated, and a search of its zeros would take seconds.
            let written: Vec<_> = content.chunks(4096).filter(|page| *page != [0; 4096]).collect();
            assert!(!written.concat().windows(16).any(|it| *it == model[..16]), "{path:?}");
        }
    })
    .await;
}

#[simulated]
async fn head_moves_only_when_a_majority_holds_the_version() {
    run(3, async |world| {
        let first = world.put("1").await;
        world.until_all_hold().await;
        for config in &world.configs[1..] {
            replace_with_a_file(&config.data_dir.join("releases"));
        }
        world.write("build/a", "2");
        let error = world.nodes[0].releases().put("site", world.path("build")).await.unwrap_err();
        assert!(
            error.message.contains("cannot store this version of the release on a majority")
                && error.message.contains("node 3"),
            "{error}"
        );
        let release = world.releases.status("site").await.unwrap();
        assert_eq!((release.current(), release.versions().len()), (Some(first), 1));
    })
    .await;
}

#[tokio::test]
async fn content_decides_and_not_size_and_time() {
    run(1, async |world| {
        let model = noise(300_000);
        let (path, source) = (world.write("build/model", &model), world.path("build"));
        let first = world.put("1").await;
        world.follow().once().await.unwrap();

        // A fresh checkout.
        fs::File::open(path)
            .unwrap()
            .set_modified(SystemTime::now() + Duration::from_secs(99))
            .unwrap();
        let again = world.releases.put("site", &source).await.unwrap();
        assert_eq!((again.version(), again.is_new()), (first, false));

        overwrite(&world.path("build/a"), "2");
        let second = world.releases.put("site", &source).await.unwrap();
        assert!(second.is_new() && second.sent_bytes() < 1000, "{second:?}");
        assert_eq!(world.follow().once().await.unwrap().version(), second.version());
        assert!(tree(&world.path("srv/current")) == tree(&source));
        let older =
            |name| fs::metadata(world.path(&format!("srv/versions/{first}/files/{name}"))).unwrap();
        let newer = |name| fs::metadata(world.path("srv/current").join(name)).unwrap();
        assert_eq!(older("model").ino(), newer("model").ino());
        assert!(older("a").mtime() < newer("a").mtime());

        world.write("build/data", noise(300_000));
        world.releases.put("site", &source).await.unwrap();
        fs::rename(world.path("build/data"), world.path("build/sub/renamed")).unwrap();
        assert_eq!(world.releases.put("site", &source).await.unwrap().sent_bytes(), 0);
        world.follow().once().await.unwrap();
        assert!(tree(&world.path("srv/current")) == tree(&source));
    })
    .await;
}

#[simulated]
async fn moved_and_changed_files_travel_little_with_any_times() {
    run(1, async |world| {
        let write = |name: &str, content: &[u8], seconds| {
            let file = fs::File::open(world.write(&format!("build/{name}"), content)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        };
        let put =
            async || world.releases.put("site", world.path("build")).await.unwrap().sent_bytes();
        // In a reproducible build, a changed shard looks like its moved neighbour.
        let (mut shard, small, large) = (noise(2 << 20), noise(200_000), noise(1_200_000));
        write("neighbour", &noise(shard.len()), 1);
        write("old/small", &small, 1);
        write("old/large", &large, 1);
        for round in 0..3 {
            shard[round] ^= 1;
            write("shard", &shard, 1);
            assert_eq!(put().await < 100_000, round > 0, "round {round}");
        }
        // A fresh checkout.
        fs::remove_dir_all(world.path("build/old")).unwrap();
        write("new/small", &small, 99);
        write("renamed", &large, 99);
        assert_eq!(put().await, 0);
        world.follow().once().await.unwrap();
        assert!(tree(&world.path("srv/current")) == tree(&world.path("build")));
    })
    .await;
}

#[simulated]
async fn collection_spares_an_upload_in_progress() {
    run(1, async |world| {
        let first = world.put("0").await;
        world.write("slow/model", noise(600_000));
        let slow = world.releases.put("site", world.path("slow")).stage().plan(&slowly(100_000));
        let rivals = async {
            world.until("the pin", |it| it.versions().len() == 2).await;
            for text in ["1", "2", "3"] {
                world.put(text).await;
            }
            eventually("the removal", async || !world.copy(0, first).exists()).await;
        };
        let (published, ()) = tokio::join!(slow.into_future(), rivals);
        world
            .releases
            .get("site", Some(published.unwrap().version()), world.path("copy"))
            .await
            .unwrap();
        assert!(tree(&world.path("copy")) == tree(&world.path("slow")));
    })
    .await;
}

#[simulated]
async fn bad_input_changes_nothing() {
    run(1, async |world| {
        let (first, releases) = (world.put("1").await, &world.releases);
        fs::create_dir_all(world.path("empty/sub")).unwrap();
        assert_eq!(
            releases.put("site", world.path("empty")).await.unwrap_err().code,
            Code::InvalidArgument
        );
        assert_eq!(
            releases.put("../up", world.path("build")).await.unwrap_err().code,
            Code::InvalidArgument
        );
        assert_eq!(
            releases.switch_to("site", first + 1, None).await.unwrap_err().code,
            Code::NotFound
        );
        assert_eq!(releases.undo("site").await.unwrap_err().code, Code::NotFound);
        assert_eq!(
            releases.remove_version("site", first).await.unwrap_err().code,
            Code::FailedPrecondition
        );
        world.write("build/a", "2");
        let rival = releases.put("site", world.path("build")).if_current(0);
        assert_eq!(rival.await.unwrap_err().code, Code::Aborted);

        let follow = |name| releases.follow(name, world.path("other")).once();
        assert_eq!(follow("typo").await.unwrap_err().code, Code::NotFound);
        follow("site").await.unwrap();
        assert!(follow("typo").await.unwrap_err().message.contains("belongs to"));
        assert!(
            releases
                .put("site", world.path("other"))
                .await
                .unwrap_err()
                .message
                .contains("other/current")
        );

        world.write("srv/index.html", "mine");
        assert!(world.follow().await.unwrap_err().message.contains("contains other files"));
        assert_eq!(
            releases.get("site", None, world.path("srv")).await.unwrap_err().code,
            Code::FailedPrecondition
        );
        assert_eq!(tree(&world.path("srv")), [("index.html".into(), b"mine".to_vec())].into());
        let release = releases.status("site").await.unwrap();
        assert_eq!((release.current(), release.versions().len()), (Some(first), 1));
    })
    .await;
}

#[simulated]
async fn publishing_and_following_are_rights_of_their_own() {
    run(1, async |world| {
        let (version, build) = (world.put("1").await, world.path("build"));
        world.releases.put("secret", &build).await.unwrap();
        let follower = world.with(&Rights::default().with_follow("site"));
        let publisher = world.with(&Rights::default().with_publish("other"));
        for denied in [&follower, &publisher, &world.with(&Rights::default())] {
            assert_eq!(
                denied.put("site", world.path("build/a")).await.unwrap_err().code,
                Code::PermissionDenied
            );
            assert_eq!(
                denied.switch_to("site", version, None).await.unwrap_err().code,
                Code::PermissionDenied
            );
            assert_eq!(denied.remove("site").await.unwrap_err().code, Code::PermissionDenied);
        }
        let names: Vec<_> =
            follower.list().await.unwrap().iter().map(|it| it.name().to_owned()).collect();
        assert_eq!(names, ["site"]);
        assert_eq!(
            follower.get("secret", None, world.path("copy")).await.unwrap_err().code,
            Code::PermissionDenied
        );
        publisher.put("other", world.path("build/a")).await.unwrap();
        publisher.get("other", None, world.path("copy")).await.unwrap();
        assert_eq!(tree(&world.path("copy")), [("a".into(), b"1".to_vec())].into());

        // No key leads to a record.
        world.nodes[0].kv().delete_all().await.unwrap();
        assert_eq!(world.releases.list().await.unwrap().len(), 3);
    })
    .await;
}

#[test]
fn source_that_changes_after_its_digest_gives_no_version() {
    let (runtime, home) = (OctopiiRuntime::new(2), tempfile::tempdir().unwrap());
    let (source, site, cell) =
        (home.path().join("page"), home.path().join("site"), Arc::new(OnceLock::new()));
    runtime.block_on(Box::pin(async {
        let own = plain_node(home.path(), "own").start(&runtime).await.unwrap();
        let router =
            direct::serve(Arc::clone(&cell), own.node_id(), site.clone(), async |_| Ok(()));
        let host = plain_node(home.path(), "host").router(router).start(&runtime).await.unwrap();
        cell.get_or_init(|| host.files());
        fs::write(&source, "old").unwrap();
        let sender =
            direct::Sender::new(&own.files(), &source, TransferPlan::push()).await.unwrap();
        overwrite(&source, "new");
        let error = sender.upload(&[host.local_addr()]).await.remove(0).unwrap_err();
        assert!(error.message.contains("the source has changed"), "{error}");
        assert_eq!(fs::read_dir(site.join("versions")).unwrap().count(), 0);
        host.shutdown().await;
    }));
}

#[simulated]
async fn source_that_changes_behind_the_upload_gives_no_version() {
    run(1, async |world| {
        for (changed, text, is_published) in
            [("a", "new", false), ("added", "", false), ("a", "old", true)]
        {
            world.write("build/a", "old");
            world.write("build/model", noise(200_000));
            let (path, once) = (world.path("build").join(changed), std::sync::Once::new());
            let releases = world.releases.clone().on_progress(move |progress| {
                if progress.complete && progress.settled == progress.found {
                    once.call_once(|| fs::write(&path, text).unwrap());
                }
            });
            let outcome = releases.put("site", world.path("build")).await;
            assert_eq!(outcome.is_ok(), is_published, "{changed}: {outcome:?}");
            assert!(
                outcome.err().is_none_or(|error| error.message.contains("the source has changed"))
            );
        }
    })
    .await;
}

#[simulated]
async fn put_outlives_the_only_node_of_its_client() {
    run(3, async |world| {
        let IdentitySource::LocalAuthority(dir) = &world.configs[0].identity else {
            unreachable!()
        };
        let identity = local_authority(&RealVfs, dir)
            .unwrap()
            .issue_with(101, PeerRole::Operator, &Rights::default())
            .unwrap();
        let releases = fixture::client(&identity, [world.configs[2].bind], SOON).releases();
        let put = releases.put("site", world.write("model", noise(400_000))).plan(&slowly(200_000));
        let stopping = async {
            world.until("the pin", |it| it.versions().len() == 1).await;
            world.nodes[2].shutdown().await;
        };
        let (published, ()) = tokio::join!(put.into_future(), stopping);
        assert_eq!(
            world.releases.status("site").await.unwrap().current(),
            Some(published.unwrap().version())
        );
    })
    .await;
}
