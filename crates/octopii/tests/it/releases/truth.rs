//! What a follower leaves alone, and whether the status says what it serves.

use std::fs;
use std::future::ready;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use octopii::IdentitySource;
use octopii::identity::{PeerRole, Rights};
use octopii::internal::local_authority;
use octopii::release::{Batch, Follow, Release, SwitchOptions};
use octopii::vfs::RealVfs;
use octopii_testkit::simulated;

use super::{World, run};
use crate::{SOON, fixture};

fn counting(world: &World, runs: &Arc<AtomicU32>) -> Follow {
    let runs = Arc::clone(runs);
    world.follow().exec(move |_| ready(Ok(_ = runs.fetch_add(1, Ordering::Relaxed))))
}

#[simulated]
async fn staging_and_rollouts_repair_no_running_version() {
    run(1, async |world| {
        let runs = Arc::new(AtomicU32::new(0));
        let first = world.put("1").await;
        let staging = async {
            world.releases.wait("site", first, SOON).await.unwrap();
            fs::remove_file(world.path("srv/current/sub/b")).unwrap();
            world.write("build/a", "2");
            let staged =
                world.releases.put("site", world.path("build")).stage().await.unwrap().version();
            world.releases.wait("site", staged, SOON).await.unwrap();
            world.releases.wait("site", first, SOON).await.unwrap();
            assert_eq!(runs.load(Ordering::Relaxed), 1);

            let options = SwitchOptions::default().batch(Batch::Count(1));
            world.releases.switch_with("site", staged, None, options).await.unwrap();
            world.releases.wait("site", staged, SOON).await.unwrap();
            assert_eq!(runs.load(Ordering::Relaxed), 2);
            assert!(!world.path(&format!("srv/versions/{first}/files/sub/b")).exists());
        };
        world.beside(counting(world, &runs), staging).await;
    })
    .await;
}

#[simulated]
async fn rewritten_bytecode_is_no_damage() {
    run(1, async |world| {
        let runs = Arc::new(AtomicU32::new(0));
        world.write("build/__pycache__/app.cpython-311.pyc", "stale");
        world.put("1").await;
        counting(world, &runs).once().await.unwrap();
        let rewritten = world.write("rewritten", "fresh");
        fs::rename(rewritten, world.path("srv/current/__pycache__/app.cpython-311.pyc")).unwrap();
        counting(world, &runs).once().await.unwrap();
        assert_eq!(runs.load(Ordering::Relaxed), 1);

        // The next version does not inherit the file.
        world.put("2").await;
        world.follow().once().await.unwrap();
        assert_eq!(world.text("srv/current/__pycache__/app.cpython-311.pyc"), "stale");
    })
    .await;
}

#[simulated]
async fn clones_count_each_and_a_restart_counts_once() {
    run(1, async |world| {
        let follow = |dir| {
            world
                .with(&Rights::default().with_follow("site"))
                .follow("site", world.path(dir))
                .label("web")
        };
        let first = world.put("1").await;
        world.beside(follow("one"), world.releases.wait("site", first, SOON)).await.unwrap();
        let cloning = async {
            let second = world.put("2").await;
            assert_eq!(world.releases.wait("site", second, SOON).await, Ok(1));
            let copied =
                Command::new("cp").arg("-a").args([world.path("one"), world.path("two")]).status();
            assert!(copied.unwrap().success());
            let publishing = async {
                let has_clone = |it: &Release| it.followers().iter().any(|it| it.error().is_some());
                assert_eq!(world.until("the clone", has_clone).await.followers().len(), 2);
            };
            fs::remove_file(world.path("two/current/a")).unwrap();
            world.beside(follow("two").check(async |_| Err("no".to_owned())), publishing).await;
        };
        Box::pin(world.beside(follow("one"), cloning)).await;
    })
    .await;
}

#[simulated]
async fn link_that_was_switched_by_hand_shows_and_stays_until_the_next_order() {
    run(1, async |world| {
        let runs = Arc::new(AtomicU32::new(0));
        let first = world.put("1").await;
        let meddling = async {
            world.releases.wait("site", first, SOON).await.unwrap();
            let second = world.put("2").await;
            world.releases.wait("site", second, SOON).await.unwrap();
            symlink(world.path(&format!("srv/versions/{first}/files/")), world.path("srv/mine"))
                .unwrap();
            fs::rename(world.path("srv/mine"), world.path("srv/current")).unwrap();
            let release =
                world.until("the truth", |it| it.followers()[0].current() == Some(first)).await;
            assert!(release.followers()[0].error().unwrap().contains("has changed the symlink"));

            world.write("build/a", "3");
            let staged =
                world.releases.put("site", world.path("build")).stage().await.unwrap().version();
            world.releases.wait("site", staged, SOON).await.unwrap();
            assert_eq!(
                (world.text("srv/current/a"), runs.load(Ordering::Relaxed)),
                ("1".into(), 2)
            );
            world.releases.switch_to("site", second, None).await.unwrap();
            world.releases.wait("site", second, SOON).await.unwrap();
            assert_eq!(
                (world.text("srv/current/a"), runs.load(Ordering::Relaxed)),
                ("2".into(), 3)
            );
        };
        world.beside(counting(world, &runs), meddling).await;
    })
    .await;
}

#[simulated]
async fn follower_outlives_the_only_member_that_it_was_given() {
    run(3, async |world| {
        let IdentitySource::LocalAuthority(dir) = &world.configs[0].identity else {
            unreachable!()
        };
        let rights = Rights::default().with_follow("site");
        let identity = local_authority(&RealVfs, dir)
            .unwrap()
            .issue_with(101, PeerRole::Client, &rights)
            .unwrap();
        let client = fixture::client(&identity, [world.configs[2].bind], SOON);
        let first = world.put("1").await;
        let publishing = async {
            world.releases.wait("site", first, SOON).await.unwrap();
            world.nodes[2].shutdown().await;
            assert_eq!(world.releases.wait("site", world.put("2").await, SOON).await, Ok(1));
        };
        world.beside(client.releases().follow("site", world.path("srv")), publishing).await;
    })
    .await;
}
