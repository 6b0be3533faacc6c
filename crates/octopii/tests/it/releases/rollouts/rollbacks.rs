//! Rollbacks, and rollouts that find their followers absent, outdated or busy.

use octopii::release::{Delay, Release, RollbackState};

use super::*;
use crate::releases::{noise, slowly};

#[simulated]
async fn late_failure_is_rolled_back_in_batches_and_absorbs_one_undo() {
    run(1, async |world| {
        let oldest = world.put("oldest").await;
        let hooks = Hooks::default();
        let rollout = async |first| {
            let version = roll_out(world, "broken on 4", batches(2).undo_on_failure()).await;
            let error = world.releases.wait("site", version, SOON).await.unwrap_err();
            assert!(error.message.contains("has failed (web4: "), "{error}");
            assert_eq!(served(world, 5), ["good"; 5]);
            assert_eq!(hooks.0.lock().most_at_once, 2);
            let rollout = world.releases.status("site").await.unwrap().rollout().cloned().unwrap();
            assert_eq!((rollout.version(), rollout.state()), (version, RolloutState::Undone));

            assert_eq!(world.releases.undo("site").await, Ok(first));
            assert_eq!(world.releases.undo("site").await, Ok(oldest));
        };
        hooks.beside(world, 5, rollout).await;
    })
    .await;
}

#[simulated]
async fn two_failures_on_the_way_back_hold_nobody_and_do_not_loop() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            hooks.0.lock().wrecked = [2, 3].into();
            roll_out(world, "next", batches(2).undo_on_failure()).await;
            eventually("the last batch", async || hooks.runs("next").len() >= 3).await;
            let are_back = |it: &Release| {
                it.followers()[..2].iter().all(|it| it.current() == Some(first) && it.ready())
            };
            world.until("the healthy followers", are_back).await;
            let attempts = hooks.runs("good").into_iter().filter(|number| *number == 2).count();
            assert!(attempts <= 1 + 1 + 5, "{attempts}");
        };
        hooks.beside(world, 4, rollout).await;
    })
    .await;
}

#[simulated]
async fn a_hook_beside_the_failed_one_can_finish() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let other_has_begun = Arc::new(SetOnce::new());
            let failing = world.follow().label("web1").exec_with({
                let other_has_begun = Arc::clone(&other_has_begun);
                async move |version| {
                    if text_of(&version) != "hanging" {
                        return Ok(());
                    }
                    other_has_begun.wait().await;
                    Err("no".to_owned())
                }
            });
            let observing = async {
                world.releases.wait_expecting("site", first, SOON, 2).await.unwrap();
                roll_out(world, "hanging", batches(2).undo_on_failure()).await;
                eventually("the hook", async || hooks.runs("hanging") == [0]).await;
                other_has_begun.set(()).unwrap();
                eventually("the link", async || served(world, 1) == ["good"]).await;
                assert_eq!(hooks.runs("good"), [0]);
                assert_eq!(hooks.0.lock().running, 1);
                hooks.release();
                world.releases.wait_expecting("site", first, SOON, 2).await.unwrap();
            };
            world.beside(failing, observing).await;
        };
        hooks.beside(world, 1, rollout).await;
    })
    .await;
}

/// The follower keeps as little as it can, restarts, and then refuses every version.
#[simulated]
async fn rollback_needs_no_check_and_ends_before_a_refused_head() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let own = || hooks.follow(world, 1).label("a first one").keep(1);
            let halting = async {
                world.releases.wait_expecting("site", first, SOON, 2).await.unwrap();
                let head = world.put("broken").await;
                world
                    .until("both commands", |it| {
                        it.followers().iter().all(|it| it.current() == Some(head))
                    })
                    .await;
                let version = roll_out(world, "broken on 0", batches(2)).await;
                world.releases.wait("site", version, SOON).await.unwrap_err();
                let has_switched = |it: &Release| {
                    it.followers()[0].current() == Some(version) && it.followers()[0].ready()
                };
                world.until("the other command", has_switched).await;
            };
            world.beside(own(), halting).await;

            let undoing = async {
                assert_eq!(world.releases.undo("site").await, Ok(first));
                world.releases.wait_expecting("site", first, SOON, 2).await.unwrap();
            };
            world.beside(own().check(async |_| Err("no".to_owned())), undoing).await;
            assert_eq!(served(world, 2), ["good"; 2]);
        };
        hooks.beside(world, 1, rollout).await;
    })
    .await;
}

#[simulated]
async fn untested_version_stays_behind_until_a_follower_has_passed() {
    run(1, async |world| {
        let first = world.put("good").await;
        let version = roll_out(world, "next", batches(1).require_follower()).await;
        let error = world.releases.wait("site", version, Duration::ZERO).await.unwrap_err();
        assert!(error.message.contains("no follower is running"), "{error}");
        assert_eq!(world.releases.status("site").await.unwrap().current(), Some(first));
        world.beside(world.follow(), world.releases.wait("site", version, SOON)).await.unwrap();
    })
    .await;
}

#[simulated]
async fn status_shows_a_rollback_that_waits_for_followers_without_contact() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let last = async {
            let failing = async |_| {
                eventually("the third follower", async || hooks.runs("good").contains(&2)).await;
                roll_out(world, "broken on 2", batches(1).undo_on_failure()).await;
                eventually("the last hook", async || hooks.runs("broken on 2").len() == 3).await;
            };
            // Followers that are dropped do not say that they leave.
            hooks.beside(world, 2, failing).await;

            // Their leases end.
            tokio::time::sleep(Duration::from_secs(30)).await;
            world.until("the pause", |it| it.rollback() == Some(RollbackState::Paused)).await;
            assert_eq!(served(world, 3), ["broken on 2", "broken on 2", "good"]);
        };
        world.beside(hooks.follow(world, 2), last).await;
    })
    .await;
}

#[simulated]
async fn outdated_follower_catches_up_during_a_halt() {
    run(1, async |world| {
        let hooks = Hooks::default();
        world.put("last month").await;
        hooks.follow(world, 1).once().await.unwrap();
        let rollout = async |first| {
            let version = roll_out(world, "broken", batches(1)).await;
            world.releases.wait("site", version, SOON).await.unwrap_err();
            let has_caught_up = |it: &Release| {
                it.followers().iter().any(|it| it.current() == Some(first) && it.ready())
            };
            world
                .beside(hooks.follow(world, 1), world.until("the last good version", has_caught_up))
                .await;
            assert_eq!(served(world, 2), ["broken", "good"]);
        };
        hooks.beside(world, 1, rollout).await;
    })
    .await;
}

#[simulated]
async fn status_and_wait_name_what_holds_a_rollout_up() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |_| {
            let hanging = roll_out(world, "hanging", batches(1)).await;
            eventually("the hook", async || hooks.runs("hanging") == [0]).await;
            let fix = roll_out(world, "fix", batches(1)).await;
            let delays = |it: &Release| Vec::from_iter(it.followers().iter().map(|it| it.delay()));
            let checking = world.follow().label("web9").check(async |version| {
                if text_of(&version) == "fix" { std::future::pending().await } else { Ok(()) }
            });
            let observing = async {
                world
                    .until("the delays", |it| {
                        delays(it) == [Some(Delay::Command), None, Some(Delay::Check)]
                    })
                    .await;
                let error = world.releases.wait("site", fix, Duration::ZERO).await.unwrap_err();
                let awaited =
                    format!("web0 (runs its command for version {hanging}), web9 (runs its check)");
                assert!(
                    error.message.contains(&awaited) && error.message.contains("--interrupt"),
                    "{error}"
                );
            };
            world.beside(checking, observing).await;

            // A follower that is dropped does not say that it leaves.
            roll_out(world, "another fix", batches(1)).await;
            world.until("the silence", |it| delays(it).last() == Some(&Some(Delay::Silence))).await;
        };
        hooks.beside(world, 2, rollout).await;
    })
    .await;
}

#[simulated]
async fn simultaneous_puts_of_one_build_make_one_version() {
    run(1, async |world| {
        let first = world.put("good").await;
        world.write("build/data", noise(600_000));
        let plan = slowly(300_000);
        let put = || world.releases.put("site", world.path("build")).plan(&plan).into_future();
        let (one, other) = tokio::try_join!(put(), put()).unwrap();
        assert_eq!(one.version(), other.version());
        assert_ne!(one.is_new(), other.is_new());
        assert_eq!(world.releases.undo("site").await, Ok(first));
    })
    .await;
}
