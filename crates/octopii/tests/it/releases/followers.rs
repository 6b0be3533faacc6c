//! Followers: their switches, hooks and repairs.

use std::fs;
use std::future::ready;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use octopii::identity::RevocationSubject;
use octopii::internal::local_authority;
use octopii::release::Follower;
use octopii::vfs::RealVfs;
use octopii::{Code, IdentitySource};
use octopii_testkit::{eventually, simulated};
use tokio::sync::Notify;

use super::{overwrite, run, tree};
use crate::SOON;

#[tokio::test]
async fn readers_see_whole_versions_and_keep_an_old_one() {
    run(1, async |world| {
        let first = world.put("0").await;
        let running = world.follow().once().await.unwrap();
        let (current, is_over) = (world.path("srv/current"), Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_over);
        let reader = std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) && current.parent().unwrap().exists() {
                let version = current.with_file_name("").join(fs::read_link(&current).unwrap());
                assert_eq!(
                    fs::read(version.join("a")).unwrap(),
                    fs::read(version.join("sub/b")).unwrap()
                );
                std::thread::yield_now();
            }
        });
        let publishing = async {
            for text in ["1", "2", "3", "4"] {
                let version = world.put(text).await;
                assert_eq!(world.releases.wait("site", version, SOON).await, Ok(1));
                assert_eq!(world.text("srv/current/a"), text);
            }
            let previous = world.releases.undo("site").await.unwrap();
            world.releases.wait("site", previous, SOON).await.unwrap();
        };
        world.beside(world.follow(), publishing).await;
        is_over.store(true, Ordering::Relaxed);
        reader.join().unwrap();
        assert_eq!(world.text("srv/current/a"), "3");
        assert_eq!(
            world.releases.switch_to("site", first, None).await.unwrap_err().code,
            Code::NotFound
        );
        assert_eq!(fs::read(running.path().join("a")).unwrap(), b"0");
    })
    .await;
}

#[simulated]
async fn failed_check_leaves_the_old_version() {
    run(1, async |world| {
        let first = world.put("good").await;
        let follow = world.follow().label("web1").check(async |version| {
            let is_good = fs::read(version.path().join("a")).unwrap().starts_with(b"good");
            if is_good { Ok(()) } else { Err("it is bad".to_owned()) }
        });
        let publishing = async {
            world.releases.wait("site", first, SOON).await.unwrap();
            let error =
                world.releases.wait("site", world.put("bad").await, SOON).await.unwrap_err();
            assert!(
                error.message.contains("web1") && error.message.contains("it is bad"),
                "{error}"
            );
            assert_eq!(world.text("srv/current/a"), "good");

            world.write("build/a", "good too");
            let staged =
                world.releases.put("site", world.path("build")).stage().await.unwrap().version();
            world.releases.wait("site", staged, SOON).await.unwrap();
            assert_eq!(world.text("srv/current/a"), "good");
            world.releases.switch_to("site", staged, None).await.unwrap();
            world.releases.wait("site", staged, SOON).await.unwrap();
            assert_eq!(world.text("srv/current/a"), "good too");

            // With `keep(1)`, only its role keeps the last good version.
            assert_eq!(world.releases.undo("site").await, Ok(first));
            world.releases.wait("site", first, SOON).await.unwrap();
        };
        world.beside(follow, publishing).await;
    })
    .await;
}

#[simulated]
async fn hook_is_repeated_after_a_crash_but_not_for_ever() {
    run(1, async |world| {
        let (version, has_begun) = (world.put("1").await, Arc::new(Notify::new()));
        let signal = Arc::clone(&has_begun);
        let hanging = world.follow().once().exec(move |_| {
            signal.notify_one();
            std::future::pending()
        });
        world.beside(hanging, has_begun.notified()).await;

        let runs = Arc::new(AtomicU32::new(0));
        let counting = |successful| {
            let runs = Arc::clone(&runs);
            world.follow().exec(move |_| {
                let is_successful = runs.fetch_add(1, Ordering::Relaxed) + 1 == successful;
                ready(if is_successful { Ok(()) } else { Err("no".to_owned()) })
            })
        };
        let error = world
            .beside(counting(0), world.releases.wait("site", version, 3 * SOON))
            .await
            .unwrap_err();
        assert!(error.message.contains("the command after the switch has failed"), "{error}");
        assert_eq!(runs.load(Ordering::Relaxed), 5);
        for _ in 0..2 {
            counting(7).once().await.unwrap();
            assert_eq!(runs.load(Ordering::Relaxed), 7);
        }
    })
    .await;
}

#[simulated]
async fn write_through_a_hard_link_reaches_no_new_version() {
    run(1, async |world| {
        world.write("build/shared", "original");
        world.put("1").await;
        world.follow().once().await.unwrap();
        assert_eq!(fs::metadata(world.path("srv/current/shared")).unwrap().mode() & 0o222, 0);
        overwrite(&world.path("srv/current/shared"), "tampered");
        world.put("2").await;
        world.follow().once().await.unwrap();
        assert_eq!(tree(&world.path("srv/current")), tree(&world.path("build")));

        // The way back must not lead to the changed file.
        world.releases.undo("site").await.unwrap();
        world.follow().once().await.unwrap();
        assert_eq!(
            [world.text("srv/current/a"), world.text("srv/current/shared")],
            ["1", "original"]
        );
    })
    .await;
}

#[simulated]
async fn undo_does_not_wait_for_a_check() {
    run(1, async |world| {
        let (first, has_begun) = (world.put("1").await, Arc::new(Notify::new()));
        world.follow().once().await.unwrap();
        world.put("2").await;
        world.follow().once().await.unwrap();
        let signal = Arc::clone(&has_begun);
        let follow = world.follow().check(move |version| {
            let signal = Arc::clone(&signal);
            async move {
                if version.version() != first {
                    signal.notify_one();
                    std::future::pending::<()>().await;
                }
                Ok(())
            }
        });
        let publishing = async {
            world.write("build/a", "3");
            world.releases.put("site", world.path("build")).stage().await.unwrap();
            has_begun.notified().await;
            assert_eq!(world.releases.undo("site").await, Ok(first));
            world.releases.wait("site", first, SOON).await.unwrap();
        };
        world.beside(follow, publishing).await;
    })
    .await;
}

/// A new cluster has the same numbers for other versions.
#[simulated]
async fn version_of_another_cluster_is_neither_taken_nor_overwritten() {
    let earlier = tempfile::tempdir().unwrap();
    run(1, async |world| {
        world.put("old").await;
        world.releases.follow("site", earlier.path()).once().await.unwrap();
    })
    .await;
    run(1, async |world| {
        let version = world.put("new").await;
        let follow = || world.releases.follow("site", earlier.path()).once();
        assert!(follow().await.unwrap_err().message.contains("a release of another cluster"));
        let old = fs::canonicalize(earlier.path().join("current/..")).unwrap();
        let place = old.with_file_name(version.to_string());
        fs::rename(old, &place).unwrap();
        fs::remove_file(earlier.path().join("state")).unwrap();
        let error = follow().await.unwrap_err();
        assert!(error.message.contains("a release version from another cluster"), "{error}");
        assert_eq!(fs::read(place.join("files/a")).unwrap(), b"old");

        // Such directories lie in the way of the next upload.
        for number in version + 1..version + 20 {
            fs::create_dir_all(world.copy(0, number)).unwrap();
        }
        let next = world.put("newer").await;
        assert!(next < version + 20);
        assert_eq!(tree(&world.copy(0, next)), tree(&world.path("build")));
    })
    .await;
}

#[simulated]
async fn follower_sets_up_a_removed_directory_again() {
    run(1, async |world| {
        let publishing = async {
            for (text, removed) in
                [("1", "srv"), ("2", "srv/versions"), ("3", "srv/current"), ("4", "srv/incoming")]
            {
                let version = world.put(text).await;
                assert_eq!(world.releases.wait("site", version, SOON).await, Ok(1));
                assert_eq!(world.text("srv/current/a"), text);
                fs::rename(world.path(removed), world.path(text)).unwrap();
            }
            assert_eq!(world.releases.wait("site", world.put("5").await, SOON).await, Ok(1));
        };
        world.beside(world.follow(), publishing).await;
        fs::remove_file(world.path("srv/current")).unwrap();
        world.write("srv/current/mine", "");
        assert!(world.follow().once().await.unwrap_err().message.contains("move it away"));
    })
    .await;
}

#[simulated]
async fn follower_restores_its_version_and_runs_the_hook_again() {
    run(1, async |world| {
        let (first, runs, home) =
            (world.put("good").await, Arc::new(AtomicU32::new(0)), world.path("srv"));
        let counted = Arc::clone(&runs);
        let follow = world.follow().exec(move |_| {
            // The follower then writes its state into an empty directory.
            if counted.fetch_add(1, Ordering::Relaxed) == 0 {
                fs::remove_dir_all(&home).and_then(|()| fs::create_dir(&home)).unwrap();
            }
            ready(Ok(()))
        });
        let follow = follow.check(move |it| {
            ready((it.version() == first).then_some(()).ok_or_else(|| "no".to_owned()))
        });
        let has_run = async |times| {
            eventually("the hook", async || runs.load(Ordering::Relaxed) == times).await;
        };
        let removing = async {
            has_run(2).await;
            fs::remove_dir_all(world.path("srv/current/sub")).unwrap();
            world.releases.switch_to("site", first, None).await.unwrap();
            world.releases.wait("site", first, SOON).await.unwrap();
            assert_eq!(world.text("srv/current/sub/b"), "good");
            has_run(3).await;

            fs::remove_dir_all(world.path("srv/current/sub")).unwrap();
            fs::remove_file(world.path("srv/current/a")).unwrap();
            world.releases.switch_to("site", first, None).await.unwrap();
            has_run(4).await;
            fs::remove_file(world.path("srv/current")).unwrap();
            world.put("bad").await;
            has_run(5).await;

            // The head fails its check, so no switch brings these files back.
            fs::remove_dir_all(world.path("srv/current/sub")).unwrap();
            fs::remove_file(world.path("srv/current/a")).unwrap();
            world.put("worse").await;
            has_run(6).await;
        };
        world.beside(follow, removing).await;
        assert_eq!(world.text("srv/current/a"), "good");
    })
    .await;
}

#[simulated]
async fn repair_of_the_served_version_keeps_added_files() {
    run(1, async |world| {
        let first = world.put("good").await;
        world.follow().once().await.unwrap();
        let (file, other) = (world.path("srv/current/a"), world.path("srv/current/sub/b"));
        let mode = fs::metadata(&file).unwrap().mode();
        world.write("srv/current/app.db", "mine");
        fs::set_permissions(&file, fs::Permissions::from_mode(mode | 0o222)).unwrap();
        let preparing = world.follow().once().check(async |version| {
            let own = fs::Permissions::from_mode(
                fs::metadata(version.path().join("sub/b")).unwrap().mode() | 0o200,
            );
            fs::set_permissions(version.path().join("sub/b"), own).map_err(|e| e.to_string())
        });
        assert_eq!(preparing.await.unwrap().version(), first);
        world.follow().once().await.unwrap();
        assert_eq!(
            fs::metadata(&other).unwrap().mode(),
            mode | 0o200,
            "the work of the check must stay"
        );
        assert_eq!(fs::metadata(&file).unwrap().mode(), mode);
        assert_eq!(world.text("srv/current/app.db"), "mine");

        fs::remove_file(&other).and_then(|()| fs::create_dir(&other)).unwrap();
        world.write("srv/current/sub/b/mine", "");
        let error = world.follow().once().await.unwrap_err();
        assert!(error.message.contains("sub/b"), "{error}");

        fs::remove_dir_all(&other).unwrap();
        world.put("bad").await;
        let refusing = world.follow().check(async |_| Err("no".to_owned()));
        world.beside(refusing, eventually("the repair", async || other.exists())).await;
        assert_eq!(
            [world.text("srv/current/sub/b"), world.text("srv/current/app.db")],
            ["good", "mine"]
        );
    })
    .await;
}

#[simulated]
async fn one_client_follows_into_two_directories() {
    run(1, async |world| {
        let follow = |dir| world.releases.follow("site", world.path(dir));
        let publishing = async {
            world.until("two followers", |it| it.followers().len() == 2).await;
            assert_eq!(world.releases.wait("site", world.put("1").await, SOON).await, Ok(2));
        };
        world.beside(follow("one"), world.beside(follow("two"), publishing)).await;
        assert_eq!([world.text("one/current/a"), world.text("two/current/a")], ["1", "1"]);
    })
    .await;
}

#[simulated]
async fn revoked_follower_ends() {
    run(1, async |world| {
        let version = world.put("1").await;
        let IdentitySource::LocalAuthority(dir) = &world.configs[0].identity else {
            unreachable!()
        };
        let revocation = local_authority(&RealVfs, dir)
            .unwrap()
            .revoke(RevocationSubject::Node(100), 1)
            .unwrap();
        let revoking = async {
            world.releases.wait("site", version, SOON).await.unwrap();
            world.nodes[0].revoke(&revocation).await.unwrap();
        };
        let (ended, ()) = tokio::join!(world.follow().into_future(), revoking);
        assert_eq!(ended.unwrap_err().code, Code::PermissionDenied);
    })
    .await;
}

#[simulated]
async fn stopped_follower_leaves_the_status_but_keeps_its_version() {
    run(1, async |world| {
        let version = world.put("1").await;
        let other = world.releases.follow("site", world.path("other")).label("other");
        let stopping = async {
            world.until("two followers", |it| it.followers().len() == 2).await;
            world.releases.wait("site", version, SOON).await.unwrap();
        };
        let publishing = async {
            world.follow().until(stopping).await.unwrap();
            let release = world.releases.status("site").await.unwrap();
            assert_eq!(
                release.followers().iter().map(Follower::label).collect::<Vec<_>>(),
                ["other"]
            );
            for text in ["2", "3", "4"] {
                assert_eq!(world.releases.wait("site", world.put(text).await, SOON).await, Ok(1));
            }
        };
        Box::pin(world.beside(other, publishing)).await;
        // It may only be restarting.
        assert_eq!(world.releases.status("site").await.unwrap().versions()[0].version(), version);
        assert_eq!(world.text("srv/current/a"), "1");
    })
    .await;
}

#[simulated]
async fn follower_waits_for_its_predecessor_but_not_for_a_rival() {
    run(1, async |world| {
        let version = world.put("1").await;
        world.follow().once().await.unwrap();
        let other = fs::File::open(world.path("srv")).unwrap();
        other.lock().unwrap();
        let error = world.follow().once().await.unwrap_err();
        assert_eq!(error.code, Code::FailedPrecondition);
        assert!(error.message.contains("is in use by another follower"), "{error}");

        let ending = async {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            other.unlock().unwrap();
        };
        let (installed, ()) = tokio::join!(world.follow().once().into_future(), ending);
        assert_eq!(installed.unwrap().version(), version);
    })
    .await;
}

#[simulated]
async fn repaired_version_gets_no_hook_before_it_passes_the_check() {
    run(1, async |world| {
        let (version, runs) = (world.put("1").await, Arc::new(AtomicU32::new(0)));
        let follow = |passes: bool| {
            let runs = Arc::clone(&runs);
            let follow =
                world.follow().check(move |_| ready(passes.then_some(()).ok_or("no".to_owned())));
            follow.exec(move |_| ready(Ok(_ = runs.fetch_add(1, Ordering::Relaxed))))
        };
        follow(true).once().await.unwrap();
        fs::remove_file(world.path("srv/current/a")).unwrap();
        let waiting = world.releases.wait("site", version, SOON);
        let error = world.beside(follow(false), waiting).await.unwrap_err();
        assert!(error.message.contains("the check has failed"), "{error}");
        // The files are intact now, but a restart must not forget the check.
        follow(false).once().await.unwrap_err();
        assert_eq!(runs.load(Ordering::Relaxed), 1);
        follow(true).once().await.unwrap();
        assert_eq!(runs.load(Ordering::Relaxed), 2);
    })
    .await;
}

#[simulated]
async fn refusal_stands_while_the_head_is_checked_again() {
    run(1, async |world| {
        let (good, checks) = (world.put("good").await, Arc::new(AtomicU32::new(0)));
        world.follow().once().await.unwrap();
        let (bad, counted) = (world.put("bad").await, Arc::clone(&checks));
        let follow = world.follow().check(move |_| {
            let is_first = counted.fetch_add(1, Ordering::Relaxed) == 0;
            async move { if is_first { Err("no".to_owned()) } else { std::future::pending().await } }
        });
        let publishing = async {
            world.releases.wait("site", bad, SOON).await.unwrap_err();
            world.write("build/a", "fix");
            let fix =
                world.releases.put("site", world.path("build")).stage().await.unwrap().version();
            world.until("the next report", |it| it.followers()[0].error().is_none()).await;
            world.releases.switch_to("site", fix, None).await.unwrap();
            assert_eq!(world.releases.undo("site").await, Ok(good));
        };
        world.beside(follow, publishing).await;
    }).await;
}

#[simulated]
async fn hidden_files_of_an_interrupted_repair_are_removed() {
    run(1, async |world| {
        let version = world.put("1").await;
        world.follow().once().await.unwrap();
        let place = world.path(&format!("srv/versions/{version}"));
        let before = tree(&place);
        for name in
            [".octopii-staging-0/lock", "files/.octopii-1-1.new", "files/sub/.octopii-1-2.new"]
        {
            world.write(&format!("srv/versions/{version}/{name}"), "");
        }
        world.follow().once().await.unwrap();
        assert_eq!(tree(&place), before);
    })
    .await;
}
