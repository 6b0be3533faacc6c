//! What a new version shares with the kept ones, the times of its files, and links that leave its
//! source.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii::Code;
use octopii::transfer::{Exclude, TransferPlan};
use octopii_testkit::{eventually, simulated};

use super::{World, noise, run, tree};

/// Writes a file of `build` as a reproducible build does.
fn write_with_fixed_time(world: &World, name: &str, content: impl AsRef<[u8]>) {
    let file = fs::File::open(world.write(&format!("build/{name}"), content)).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1000)).unwrap();
}

#[simulated]
async fn new_version_shares_files_with_every_kept_one() {
    run(1, async |world| {
        let put = async || world.releases.put("site", world.path("build")).await.unwrap();
        let inode = |path: PathBuf| fs::metadata(path.join("weights")).unwrap().ino();
        let weights = noise(1_100_000);
        write_with_fixed_time(world, "weights", &weights);
        let first = put().await.version();
        let on_follower = inode(world.follow().once().await.unwrap().path().to_owned());
        for _ in 0..3 {
            write_with_fixed_time(world, "weights", noise(weights.len()));
            put().await;
            world.follow().once().await.unwrap();
        }
        write_with_fixed_time(world, "weights", &weights);
        write_with_fixed_time(world, "config", "new");
        let fix = put().await;
        assert!(fix.sent_bytes() < 1000, "{fix:?}");
        assert_eq!(inode(world.copy(0, fix.version())), inode(world.copy(0, first)));
        assert_eq!(inode(world.follow().once().await.unwrap().path().to_owned()), on_follower);
    })
    .await;
}

#[simulated]
async fn different_content_never_gets_a_time_that_its_path_has_had() {
    run(1, async |world| {
        let mut times = BTreeSet::new();
        let mut put = async |text: &str| {
            write_with_fixed_time(world, "page", text);
            let version =
                world.releases.put("site", world.path("build")).keep(1).await.unwrap().version();
            let time = fs::metadata(world.copy(0, version).join("page")).unwrap().mtime();
            assert!(times.insert(time), "{text} has the time {time} again");
            version
        };
        put("1").await;
        let undone = put("2").await;
        world.releases.undo("site").await.unwrap();
        world.releases.remove_version("site", undone).await.unwrap();
        eventually("the removal", async || !world.copy(0, undone).exists()).await;
        let last = put("3").await;

        // No kept version has the path.
        fs::remove_file(world.path("build/page")).unwrap();
        for text in ["a", "b", "c"] {
            world.put(text).await;
        }
        eventually("the removal", async || !world.copy(0, last).exists()).await;
        put("4").await;
    })
    .await;
}

#[simulated]
async fn links_that_leave_the_source_are_refused_or_copied() {
    run(1, async |world| {
        let weights = noise(1_100_000);
        world.write("cache/blobs/1", &weights);
        world.write("cache/shared/inside", "text");
        world.write("cache/shared/debug.log", "");
        let source = world.path("cache/snapshots/main");
        fs::create_dir_all(&source).unwrap();
        symlink("../../blobs/1", source.join("weights")).unwrap();
        symlink("weights", source.join("alias")).unwrap();
        symlink(world.path("cache/shared"), source.join("shared")).unwrap();
        symlink("inside", world.path("cache/shared/near")).unwrap();
        symlink("../blobs/1", world.path("cache/shared/far")).unwrap();
        let put = || world.releases.put("site", &source);
        let error = put().await.unwrap_err();
        assert_eq!(error.code, Code::InvalidArgument);
        for part in ["main/weights -> ../../blobs/1", "--copy-unsafe-links"] {
            assert!(error.message.contains(part), "{error}");
        }

        let mut plan = TransferPlan::push();
        let mut exclude = Exclude::default();
        exclude.add("*.log");
        plan.set_exclude(exclude);
        assert_eq!(put().plan(&plan).copy_unsafe_links().await.unwrap().warnings(), [""; 0]);
        world.releases.get("site", None, world.path("copy")).await.unwrap();
        let expected = [
            ("alias", b"link to weights".to_vec()),
            ("shared", b"directory".to_vec()),
            ("shared/far", weights.clone()),
            ("shared/inside", b"text".to_vec()),
            ("shared/near", b"link to inside".to_vec()),
            ("weights", weights),
        ];
        assert!(
            tree(&world.path("copy"))
                == expected.map(|(path, content)| (path.into(), content)).into()
        );

        for (target, cause) in
            [("../missing", "cannot copy the symlink"), ("../..", "a directory above it")]
        {
            symlink(target, source.join("bad")).unwrap();
            let error = put().copy_unsafe_links().await.unwrap_err();
            assert!(
                error.code == Code::InvalidArgument && error.message.contains(cause),
                "{error}"
            );
            fs::remove_file(source.join("bad")).unwrap();
        }
    })
    .await;
}

#[simulated]
async fn links_to_shared_paths_of_the_followers_are_kept() {
    run(1, async |world| {
        world.write("build/app", "code");
        let links = [("python3", "/bin/sh"), ("python", "python3"), ("uploads", "../shared")];
        for (name, target) in links {
            symlink(target, world.path("build").join(name)).unwrap();
        }
        let published = world.releases.put("site", world.path("build")).await.unwrap();
        assert_eq!(published.warnings(), [""; 0]);

        let installed = world.follow().once().await.unwrap();
        assert_eq!(tree(installed.path()), tree(&world.path("build")));
    })
    .await;
}

/// Returns the modes of a directory and of all entries below it.
fn modes(dir: &Path) -> Vec<(PathBuf, u32)> {
    let mut modes = vec![(PathBuf::new(), fs::metadata(dir).unwrap().mode() & 0o7777)];
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let name = PathBuf::from(entry.unwrap().file_name());
        let below = self::modes(&dir.join(&name));
        modes.extend(below.into_iter().map(|(path, mode)| (name.join(path), mode)));
    }
    modes.sort();
    modes
}

/// Kubernetes' `fsGroup` adds bits on every member, and a hardening script removes some.
#[simulated]
async fn changed_modes_on_all_members_lose_no_version() {
    run(3, async |world| {
        world.write("build/css/main.css", "body {}");
        let version = world.put("hello").await;
        world.until_all_hold().await;
        // The directory above the files is sent too.
        let place = |member| world.copy(member, version).parent().unwrap().to_owned();
        let published = modes(&place(0));

        for (round, (added, removed)) in [(0o2660, 0), (0, 0o007)].into_iter().enumerate() {
            for member in 0..3 {
                for (path, mode) in &published {
                    let path = place(member).join(path);
                    let changed = fs::Permissions::from_mode((mode | added) & !removed);
                    fs::set_permissions(path.components().as_path(), changed).unwrap();
                }
            }
            let follower = world.releases.follow("site", world.path(&format!("web{round}")));
            let installed = follower.once().await.unwrap();
            assert_eq!(modes(installed.path().parent().unwrap()), published);
            assert_eq!(tree(installed.path()), tree(&world.path("build")));
        }
    })
    .await;
}
