//! Members that hold a version: damaged copies, failed disks, removals and recovery.

use std::fs;

use octopii::raft::Recovery;
use octopii::release::Release;
use octopii_testkit::simulated;

use super::{overwrite, replace_with_a_file, run, tree};
use crate::fixture;

#[simulated]
async fn damaged_copy_is_never_passed_on_and_is_replaced() {
    run(3, async |world| {
        let version = world.put("right").await;
        world.until_all_hold().await;
        for member in 0..2 {
            overwrite(&world.copy(member, version).join("a"), "wrong");
        }
        world.follow().once().await.unwrap();
        assert_eq!(world.text("srv/current/a"), "right");
        world.releases.verify("site", None).await.unwrap();
        world.until_all_hold().await;

        fs::remove_file(world.copy(2, version).join("sub/b")).unwrap();
        let findings = world.releases.verify("site", None).await.unwrap();
        assert_eq!(
            findings.iter().map(|it| it.error().is_some()).collect::<Vec<_>>(),
            [false, false, true]
        );
        world.until_all_hold().await;
        for member in 0..3 {
            assert_eq!(tree(&world.copy(member, version)), tree(&world.path("build")));
        }
    })
    .await;
}

#[simulated]
async fn holder_stays_while_a_version_needs_it() {
    run(3, async |world| {
        fs::write(world.configs[2].data_dir.join("releases"), "").unwrap();
        world.write("build/a", "1");
        let version =
            world.nodes[0].releases().put("site", world.path("build")).await.unwrap().version();
        let error = world.nodes[0].remove_member(2).await.unwrap_err().to_string();
        assert!(error.contains(&format!("holds version {version} of the release site")), "{error}");
        fs::remove_file(world.configs[2].data_dir.join("releases")).unwrap();
        world.until_all_hold().await;
        world.nodes[0].remove_member(2).await.unwrap();
    })
    .await;
}

#[simulated]
async fn member_with_a_broken_disk_stops_nobody() {
    run(3, async |world| {
        fs::write(world.configs[0].data_dir.join("releases"), "").unwrap();
        // This handle knows only the broken member.
        let (releases, source) = (world.nodes[0].releases(), world.write("build/a", "1"));
        let version = releases.put("site", source).await.unwrap().version();
        assert_eq!(releases.get("site", None, world.path("copy")).await, Ok(version));
        world.until("the reason", |it| it.versions()[0].errors().contains_key(&1)).await;
    })
    .await;
}

/// The transfer verifies such a file only against the digest of its sender.
#[simulated]
async fn large_file_of_a_damaged_holder_is_refused() {
    run(1, async |world| {
        let path = world.write("build/model", "right".repeat(400_000));
        let version = world.releases.put("site", path).await.unwrap().version();
        world.releases.get("site", None, world.path("good")).await.unwrap();
        overwrite(&world.copy(0, version).join("model"), &"wrong".repeat(400_000));
        world.releases.get("site", None, world.path("bad")).await.unwrap_err();
        assert!(!world.path("bad").exists());
        let error = world.releases.get("site", None, world.path("bad")).await.unwrap_err();
        assert!(error.message.contains("no member holds"), "{error}");
        assert_eq!(world.follow().once().await.unwrap_err(), error);
        fs::create_dir(world.path("clean")).unwrap();
        assert_eq!(world.releases.get("site", None, world.path("clean/copy")).await, Err(error));
        assert_eq!(fs::read_dir(world.path("clean")).unwrap().count(), 0);
    })
    .await;
}

#[simulated]
async fn member_with_a_failed_disk_is_no_holder() {
    run(3, async |world| {
        let version = world.put("1").await;
        world.until_all_hold().await;
        let fail =
            |member: usize| replace_with_a_file(&world.configs[member].data_dir.join("releases"));
        fail(1);
        world.releases.verify("site", None).await.unwrap();
        assert!(!world.releases.status("site").await.unwrap().versions()[0].holders().contains(&2));
        // Any change of the record makes a member look.
        fail(0);
        world.releases.switch_to("site", version, None).await.unwrap();
        world.until("the withdrawal", |it| it.versions()[0].holders() == [3]).await;
        let error = world.nodes[0].remove_member(3).await.unwrap_err().to_string();
        assert!(error.contains("only node 3 holds"), "{error}");
    })
    .await;
}

#[simulated]
async fn forced_removal_names_the_versions_that_it_loses() {
    run(3, async |world| {
        let version = world.put("1").await;
        world.until_all_hold().await;
        for member in 0..2 {
            fs::write(world.configs[member].data_dir.join("releases/site/inherited"), "damaged")
                .unwrap();
            fs::remove_file(world.copy(member, version).join("a")).unwrap();
        }
        world.releases.verify("site", None).await.unwrap();
        let error = world.nodes[0].remove_member(3).await.unwrap_err().to_string();
        assert!(error.contains(&format!("only node 3 holds version {version}")), "{error}");
        assert_eq!(world.releases.give_up(3).await.unwrap(), [("site".to_owned(), version)]);
        world.nodes[0].remove_member(3).await.unwrap();
        world.until("the loss", |it| it.versions()[0].holders().is_empty()).await;
    })
    .await;
}

#[simulated]
async fn recovery_keeps_the_copies_of_the_survivor_and_names_the_others() {
    run(3, async |world| {
        let (lost, kept) = (world.put("1").await, world.put("2").await);
        world.until_all_hold().await;
        // The log of the survivor must have the last record.
        world.nodes[0].releases().status("site").await.unwrap();
        for node in &world.nodes {
            node.shutdown().await;
        }
        fs::remove_dir_all(world.copy(0, lost).parent().unwrap()).unwrap();
        let recovery = Recovery::open(&world.configs[0].data_dir).unwrap();
        assert_eq!(recovery.missing_versions(None).unwrap(), [("site".to_owned(), lost)]);
        assert_eq!(recovery.missing_versions(Some(&world.path("dead disk"))).unwrap().len(), 2);
        let record = world.configs[0].data_dir.join("state/machine");
        let intact = fs::read(&record).unwrap();
        fs::write(&record, "damaged").unwrap();
        recovery.missing_versions(None).unwrap_err();
        fs::write(&record, intact).unwrap();
        recovery.commit().unwrap();
        let survivor = fixture::start(world.configs[0].clone()).await.unwrap();
        let is_settled = |it: &Release| {
            let [older, newer] = it.versions() else { return false };
            older.holders().is_empty() && older.errors().contains_key(&1) && newer.holders() == [1]
        };
        world.until("the check of both versions", is_settled).await;
        let releases = survivor.releases();
        assert_eq!(releases.get("site", None, world.path("copy")).await, Ok(kept));
        assert_eq!(world.text("copy/a"), "2");
        assert!(releases.undo("site").await.unwrap_err().message.starts_with("no member holds"));
        world.write("build/a", "3");
        assert!(releases.put("site", world.path("build")).await.unwrap().version() > kept);
        survivor.shutdown().await;
    })
    .await;
}
