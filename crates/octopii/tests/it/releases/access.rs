//! A version grants nobody more than its source.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use octopii::Code;
use octopii_testkit::simulated;

use super::run;

fn mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[simulated]
async fn closed_source_is_refused_with_the_command_that_opens_it() {
    run(1, async |world| {
        let secret = world.write("build/database", "password");
        for closed in [0o700, 0o750, 0o711, 0o705] {
            set_mode(world.path("build"), closed);
            let error = world.releases.put("site", world.path("build")).await.unwrap_err();
            assert_eq!(error.code, Code::InvalidArgument);
            assert!(error.message.contains("chmod go+rx"), "{error}");
        }

        // The directory of a single file is no part of the source.
        world.releases.put("site", secret).await.unwrap();
    })
    .await;
}

#[simulated]
async fn private_entries_stay_private_and_so_does_their_list() {
    run(3, async |world| {
        world.put("public").await;
        let public = world.follow().once().await.unwrap();
        assert_eq!(mode(public.path().with_file_name("manifest")), 0o444);

        world.write("build/keys/tls", "key");
        world.write("build/tmp/own", "");
        set_mode(world.path("build/keys"), 0o700);
        set_mode(world.path("build/tmp"), 0o1777);
        let version = world.put("private").await;
        world.until_all_hold().await;
        let installed = world.follow().once().await.unwrap();
        let on_members = (0..3).map(|member| world.copy(member, version));
        for files in on_members.chain([installed.path().to_owned()]) {
            assert_eq!(mode(files.join("keys")), 0o700);
            assert_eq!(mode(files.join("tmp")), 0o755);
            assert_eq!(mode(files.with_file_name("manifest")), 0o400);
        }
    })
    .await;
}

/// Gives an entry an ACL with these permissions for one further user, the group and the others.
#[cfg(target_os = "linux")]
fn set_acl(path: &Path, user: u16, group: u16, others: u16) {
    use octopii_vfs::{RealVfs, Vfs};

    let mut acl = 2_u32.to_le_bytes().to_vec();
    let entries =
        [(0x01_u16, 7), (0x02, user), (0x04, group), (0x10, user | group), (0x20, others)];
    for (tag, permissions) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        // Only this user exists in every namespace.
        acl.extend(fs::metadata(path).unwrap().uid().to_le_bytes());
    }
    let dir = RealVfs.open_dir(path.parent().unwrap()).unwrap();
    let inode = dir.open_inode(path.file_name().unwrap().as_ref()).unwrap();
    inode.set_extended_attribute("system.posix_acl_access".as_ref(), Some(&acl)).unwrap();
}

#[cfg(target_os = "linux")]
#[simulated]
async fn what_an_acl_forbids_stays_forbidden() {
    run(1, async |world| {
        set_acl(&world.write("build/for-one-user", "1"), 4, 0, 0);
        set_acl(&world.write("build/not-for-one-user", "2"), 0, 4, 4);
        set_acl(&world.write("build/for-all", "3"), 6, 4, 4);
        world.write("build/team/plan", "4");
        set_acl(&world.path("build/team"), 7, 5, 0);
        world.put("one").await;

        let installed = world.follow().once().await.unwrap();
        let names = ["for-one-user", "not-for-one-user", "for-all", "team"];
        let modes = names.map(|name| mode(installed.path().join(name)));
        assert_eq!(modes, [0o500, 0o500, 0o544, 0o750]);

        set_acl(&world.path("build"), 0, 5, 5);
        let error = world.releases.put("site", world.path("build")).await.unwrap_err();
        assert!(error.message.contains("setfacl -b"), "{error}");
    })
    .await;
}
