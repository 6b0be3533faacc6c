//! Rollouts in batches, and the way back from a bad version.

mod rollbacks;

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use octopii::Code;
use octopii::identity::Rights;
use octopii::release::{Batch, Follow, Installed, RolloutState, SwitchOptions};
use octopii_testkit::{eventually, simulated};
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::{World, run};
use crate::SOON;

/// What the hooks of several followers have done. The text of a version says how its hook behaves:
/// it fails for `broken` and `broken on N`, and waits for `hanging` until that is released.
#[derive(Clone, Default)]
struct Hooks(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// The follower and the text of each hook that has begun.
    begun: Vec<(usize, String)>,
    running: usize,
    most_at_once: usize,
    released: Arc<SetOnce<()>>,
    /// Followers whose hooks fail for every version.
    wrecked: BTreeSet<usize>,
}

/// Counts a hook until it ends or is dropped.
struct Running(Hooks);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.0.lock().running -= 1;
    }
}

fn text_of(version: &Installed) -> String {
    fs::read_to_string(version.path().join("a")).unwrap()
}

impl Hooks {
    fn follow(&self, world: &World, number: usize) -> Follow {
        let name = format!("web{number}");
        let follow =
            world.with(&Rights::default().with_follow("site")).follow("site", world.path(&name));
        let hooks = self.clone();
        let follow =
            follow.label(name).exec(move |version| hooks.clone().exec(number, text_of(&version)));
        follow.check_with(async move |version| {
            match text_of(&version) == format!("refused by {number}") {
                true => Err("it is refused".to_owned()),
                false => Ok(()),
            }
        })
    }

    async fn exec(self, number: usize, text: String) -> Result<(), String> {
        {
            let mut seen = self.0.lock();
            seen.begun.push((number, text.clone()));
            seen.running += 1;
            seen.most_at_once = seen.most_at_once.max(seen.running);
        }
        let _running = Running(self.clone());
        tokio::time::sleep(Duration::from_millis(50)).await;
        if text == "hanging" {
            let released = Arc::clone(&self.0.lock().released);
            released.wait().await;
        }
        let is_broken = text == "broken" || text == format!("broken on {number}");
        let is_wrecked = self.0.lock().wrecked.contains(&number);
        if is_broken || is_wrecked { Err("it is broken".to_owned()) } else { Ok(()) }
    }

    fn release(&self) {
        self.0.lock().released.set(()).unwrap();
    }

    /// Returns the follower of each hook for this text.
    fn runs(&self, text: &str) -> Vec<usize> {
        let mut runs: Vec<_> =
            self.0.lock().begun.iter().filter(|it| it.1 == text).map(|it| it.0).collect();
        runs.sort_unstable();
        runs
    }

    /// Runs `work` with the first version, once `count` followers serve that.
    async fn beside(&self, world: &World, count: usize, work: impl AsyncFnOnce(u64)) {
        let first = world.put("good").await;
        let followers = (0..count).map(|number| self.follow(world, number).into_future());
        let working = async {
            world.releases.wait_expecting("site", first, SOON, count).await.unwrap();
            self.0.lock().most_at_once = 0;
            work(first).await;
        };
        tokio::select! {
            (ended, ..) = select_all(followers) => panic!("a follower has ended: {ended:?}"),
            () = Box::pin(working) => {}
        }
    }
}

fn batches(size: u32) -> SwitchOptions {
    SwitchOptions::default().batch(Batch::Count(size))
}

async fn roll_out(world: &World, text: &str, options: SwitchOptions) -> u64 {
    world.write("build/a", text);
    world.releases.put("site", world.path("build")).switch_options(options).await.unwrap().version()
}

fn served(world: &World, count: usize) -> Vec<String> {
    (0..count).map(|number| world.text(&format!("web{number}/current/a"))).collect()
}

#[simulated]
async fn batches_switch_one_after_the_other_and_outlive_the_leader() {
    run(3, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let version = roll_out(world, "hanging", batches(2)).await;
            eventually("the first batch", async || hooks.runs("hanging").len() == 2).await;
            let release = world.releases.status("site").await.unwrap();
            assert_eq!(
                (release.current(), release.rollout().unwrap().state()),
                (Some(first), RolloutState::Running)
            );
            let rival = world.releases.switch_to("site", first, Some(first)).await;
            assert_eq!(rival.unwrap_err().code, Code::Aborted);

            let leader = world.nodes.iter().find(|node| node.is_leader());
            leader.unwrap().shutdown().await;
            hooks.release();
            assert_eq!(world.releases.wait("site", version, SOON).await, Ok(5));
            assert_eq!(hooks.runs("hanging"), [0, 1, 2, 3, 4]);
            assert_eq!(hooks.0.lock().most_at_once, 2);
            assert_eq!(world.releases.undo("site").await, Ok(first));
        };
        hooks.beside(world, 5, rollout).await;
    })
    .await;
}

#[simulated]
async fn broken_version_halts_at_its_first_batch() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let version = roll_out(world, "broken", batches(1)).await;
            let error = world.releases.wait("site", version, SOON).await.unwrap_err();
            assert!(
                error.message.contains("has halted (web0: ")
                    && error.message.contains("it is broken"),
                "{error}"
            );
            assert_eq!(served(world, 3), ["broken", "good", "good"]);
            // A new machine gets the last good version.
            assert_eq!(hooks.follow(world, 3).once().await.unwrap().version(), first);

            // The failed follower is tried first, so a blind repetition does not spread the
            // version.
            world.releases.switch_with("site", version, None, batches(1)).await.unwrap();
            world.releases.wait("site", version, SOON).await.unwrap_err();
            assert_eq!(hooks.runs("broken"), [0, 0]);

            assert_eq!(world.releases.undo("site").await, Ok(first));
            assert_eq!(world.releases.wait("site", first, SOON).await, Ok(3));
            assert_eq!(served(world, 3), ["good"; 3]);
            assert_eq!(hooks.runs("good"), [0, 0, 1, 2, 3]);
        };
        hooks.beside(world, 3, rollout).await;
    })
    .await;
}

#[simulated]
async fn failed_rollout_is_taken_back_by_itself() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            for (text, cause) in [("broken", "it is broken"), ("refused by 3", "it is refused")] {
                let version = roll_out(world, text, batches(2).undo_on_failure()).await;
                let error = world.releases.wait("site", version, SOON).await.unwrap_err();
                assert!(error.message.contains(cause), "{error}");
                assert!(
                    error
                        .message
                        .ends_with(&format!("all running followers are back at version {first}")),
                    "{error}"
                );
                assert_eq!(served(world, 4), ["good"; 4]);
            }
            assert!(BTreeSet::from_iter(hooks.runs("broken")).is_subset(&[0, 1].into()));
            assert_eq!(hooks.runs("refused by 3"), [0; 0]);
            let release = world.releases.status("site").await.unwrap();
            assert_eq!(
                (release.current(), release.rollout().unwrap().state()),
                (Some(first), RolloutState::Undone)
            );
        };
        hooks.beside(world, 4, rollout).await;
    })
    .await;
}

#[simulated]
async fn only_an_interrupt_ends_the_hook_of_a_rollout_and_use_overrides_a_halt() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let version = roll_out(world, "hanging", batches(1)).await;
            eventually("the hook", async || hooks.runs("hanging") == [0]).await;
            assert_eq!(world.releases.undo("site").await, Ok(first));
            let error = world.releases.wait("site", first, SOON).await.unwrap_err();
            assert!(error.message.contains("is still running"), "{error}");
            let error = world.releases.wait("site", version, SOON).await.unwrap_err();
            assert!(error.message.contains("was cancelled"), "{error}");

            roll_out(world, "hanging", batches(1)).await;
            assert_eq!(world.releases.undo_and_interrupt("site").await, Ok(first));
            assert_eq!(world.releases.wait("site", first, SOON).await, Ok(2));

            let version = roll_out(world, "refused by 1", batches(1)).await;
            world.releases.wait("site", version, SOON).await.unwrap_err();
            world.releases.switch_to("site", version, None).await.unwrap();
            world.releases.wait("site", version, SOON).await.unwrap_err();
            assert_eq!(served(world, 2), ["refused by 1", "good"]);
        };
        hooks.beside(world, 2, rollout).await;
    })
    .await;
}

#[simulated]
async fn follower_that_restarts_in_its_turn_halts_the_rollout() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let rollout = async |first| {
            let first_in_turn = || hooks.follow(world, 1).label("a first one");
            let beginning = async {
                world.releases.wait_expecting("site", first, SOON, 2).await.unwrap();
                let version = roll_out(world, "hanging", batches(1)).await;
                eventually("the hook", async || hooks.runs("hanging") == [1]).await;
                version
            };
            let version = world.beside(first_in_turn(), beginning).await;
            let error = world
                .beside(first_in_turn(), world.releases.wait("site", version, SOON))
                .await
                .unwrap_err();
            assert!(error.message.contains("a first one has stopped during its turn"), "{error}");
            assert_eq!(served(world, 2), ["good", "hanging"]);
        };
        hooks.beside(world, 1, rollout).await;
    })
    .await;
}

#[simulated]
async fn undo_moves_the_link_at_once_and_ends_a_hook_only_on_request() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let undoing = async |first| {
            let hanging = world.put("hanging").await;
            eventually("the hook", async || hooks.runs("hanging") == [0]).await;
            assert_eq!(world.releases.undo("site").await, Ok(first));
            let is_waiting = |error: &str| error.contains("--interrupt");
            world.until("the link", |it| it.followers()[0].error().is_some_and(is_waiting)).await;
            assert_eq!(served(world, 1), ["good"]);
            assert_eq!(hooks.0.lock().running, 1);
            assert_eq!(hooks.runs("good"), [0]);

            world
                .releases
                .switch_with("site", first, None, SwitchOptions::default().interrupt())
                .await
                .unwrap();
            world.releases.wait("site", first, SOON).await.unwrap();
            assert_eq!(hooks.0.lock().most_at_once, 1);
            assert_eq!(hooks.runs("good"), [0, 0]);

            world.releases.switch_to("site", hanging, None).await.unwrap();
            eventually("the next hook", async || hooks.runs("hanging").len() == 2).await;
            assert_eq!(world.releases.undo_and_interrupt("site").await, Ok(first));
            world.releases.wait("site", first, SOON).await.unwrap();
        };
        hooks.beside(world, 1, undoing).await;
    })
    .await;
}

#[simulated]
async fn interrupt_ends_a_hook_of_the_same_version_only_after_the_link_has_left_it() {
    for options in [SwitchOptions::default().interrupt(), batches(1).interrupt()] {
        run(1, async |world| {
            let hooks = Hooks::default();
            let undoing = async |first| {
                let hanging = world.put("hanging").await;
                eventually("the hook", async || hooks.runs("hanging") == [0]).await;
                let again = SwitchOptions::default().interrupt();
                world.releases.switch_with("site", hanging, None, again).await.unwrap();
                let error = world.releases.wait("site", hanging, SOON).await.unwrap_err();
                assert!(error.message.contains("not completed the switch"), "{error}");

                for version in [first, hanging] {
                    assert_eq!(world.releases.undo("site").await, Ok(version));
                    let error = world.releases.wait("site", version, SOON).await.unwrap_err();
                    assert!(error.message.contains(&format!("{version} --interrupt")), "{error}");
                }
                assert_eq!(hooks.runs("hanging"), [0]);

                world.releases.switch_with("site", hanging, None, options).await.unwrap();
                eventually("the next hook", async || hooks.runs("hanging") == [0, 0]).await;
                assert_eq!(hooks.0.lock().most_at_once, 1);
            };
            hooks.beside(world, 1, undoing).await;
        })
        .await;
    }
}

#[simulated]
async fn later_version_waits_for_a_running_hook() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let publishing = async |_| {
            world.put("hanging").await;
            eventually("the hook", async || hooks.runs("hanging") == [0]).await;
            let next = world.put("next").await;
            world.releases.wait("site", next, Duration::from_secs(1)).await.unwrap_err();
            assert_eq!(served(world, 1), ["hanging"]);
            hooks.release();
            world.releases.wait("site", next, SOON).await.unwrap();
        };
        hooks.beside(world, 1, publishing).await;
    })
    .await;
}

#[simulated]
async fn last_good_version_stays_on_cluster_and_follower() {
    run(1, async |world| {
        let good = world.put("good").await;
        world.beside(world.follow(), world.releases.wait("site", good, SOON)).await.unwrap();
        for text in ["1", "2", "3"] {
            let version = world.put(text).await;
            let failing = world.follow().keep(1).exec(async |_| Err("no".to_owned()));
            let has_failed = |it: &octopii::release::Release| {
                it.followers()
                    .iter()
                    .any(|it| it.current() == Some(version) && it.error().is_some())
            };
            world.beside(failing, world.until("the failure", has_failed)).await;
        }
        assert_eq!(world.text(&format!("srv/versions/{good}/files/a")), "good");
        assert_eq!(world.releases.status("site").await.unwrap().last_good(), Some(good));
        world.releases.switch_to("site", good, None).await.unwrap();
    })
    .await;
}

#[simulated]
async fn wait_can_expect_a_number_and_versions_have_their_origin() {
    run(1, async |world| {
        let put = world
            .releases
            .put("site", world.write("build/a", "1"))
            .publisher("ci")
            .note("é".repeat(300));
        let version = put.await.unwrap().version();
        let waiting = async {
            assert_eq!(world.releases.wait("site", version, SOON).await, Ok(1));
            world
                .releases
                .wait_expecting("site", version, Duration::from_millis(300), 2)
                .await
                .unwrap_err()
        };
        let error = world.beside(world.follow(), waiting).await;
        assert!(error.message.contains("only 1 of the 2 expected"), "{error}");
        for release in [
            world.releases.status("site").await.unwrap(),
            world.releases.list().await.unwrap().remove(0),
        ] {
            let version = &release.versions()[0];
            assert_eq!((version.publisher(), version.publisher_node()), (Some("ci"), Some(100)));
            assert_eq!(version.note(), Some(&*"é".repeat(200)));
        }
        let keeping_none = world.follow().once().keep(0);
        assert_eq!(keeping_none.await.unwrap_err().code, Code::InvalidArgument);
        let staged =
            world.releases.put("site", world.path("build")).stage().switch_options(batches(1));
        assert_eq!(staged.await.unwrap_err().code, Code::InvalidArgument);
    })
    .await;
}

#[simulated]
async fn rollout_of_a_fix_interrupts_a_hanging_hook_for_good() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let fixing = async |_| {
            world.put("hanging").await;
            eventually("the hooks", async || hooks.runs("hanging") == [0, 1]).await;
            let fix = roll_out(world, "fix", batches(1).interrupt()).await;
            assert_eq!(world.releases.wait("site", fix, SOON).await, Ok(2));
            assert_eq!(hooks.runs("hanging"), [0, 1]);
        };
        hooks.beside(world, 2, fixing).await;
    })
    .await;
}

#[simulated]
async fn rollout_replaces_one_that_hangs_in_its_check() {
    run(1, async |world| {
        let first = world.put("good").await;
        world.releases.follow("site", world.path("cron")).once().await.unwrap();
        let follow = world.follow().check(async |version| match &*text_of(&version) {
            "hanging" => std::future::pending().await,
            _ => Ok(()),
        });
        let replacing = async {
            world.releases.wait("site", first, SOON).await.unwrap();
            let second = world.put("2").await;
            world.releases.wait("site", second, SOON).await.unwrap();
            let hanging = roll_out(world, "hanging", batches(1)).await;
            eventually("the check", async || {
                world.path(&format!("srv/versions/{hanging}")).exists()
            })
            .await;
            // A directory that is behind does not wait for a turn that it cannot get.
            let once = world.releases.follow("site", world.path("cron")).once();
            assert_eq!(once.await.unwrap().version(), second);
            let fix = roll_out(world, "fix", batches(1)).await;
            world.releases.wait("site", fix, SOON).await.unwrap();
        };
        world.beside(follow, replacing).await;
    })
    .await;
}

#[simulated]
async fn wait_fails_for_a_staged_version_after_its_rollout_is_overridden() {
    run(1, async |world| {
        let hooks = Hooks::default();
        let overriding = async |first| {
            let staging = world.releases.put("site", world.write("build/a", "hanging")).stage();
            let version = staging.await.unwrap().version();
            world.releases.switch_with("site", version, None, batches(1)).await.unwrap();
            world.releases.switch_to("site", first, None).await.unwrap();
            assert_eq!(
                world.releases.wait("site", version, SOON).await.unwrap_err().code,
                Code::Aborted
            );
        };
        hooks.beside(world, 1, overriding).await;
    })
    .await;
}

#[simulated]
async fn interrupted_hook_runs_again_when_the_rollout_is_taken_back() {
    run(1, async |world| {
        let hooks = Hooks::default();
        // No earlier version has run, so the rollback ends at this one.
        world.put("hanging").await;
        let failing = async {
            eventually("the hook", async || hooks.runs("hanging") == [0]).await;
            roll_out(world, "refused by 0", batches(1).interrupt().undo_on_failure()).await;
            eventually("its repetition", async || hooks.runs("hanging") == [0, 0]).await;
        };
        world.beside(hooks.follow(world, 0), failing).await;
    })
    .await;
}

/// Returns the bytes that the member sends to each of `count` followers that switch one by one.
async fn bytes_for_each_follower(count: usize) -> u64 {
    let mut bytes = 0;
    run(1, async |world| {
        let sent = || world.nodes[0].connections().iter().map(|it| it.bytes_sent).sum::<u64>();
        let rollout = async |_| {
            let before = sent();
            let begun = tokio::time::Instant::now();
            roll_out(world, "next", batches(1)).await;
            eventually("the last turn", async || served(world, count) == vec!["next"; count]).await;
            bytes = (sent() - before) / count as u64;
            assert!(begun.elapsed() < Duration::from_secs(4), "a follower has missed its turn");
        };
        Hooks::default().beside(world, count, rollout).await;
    })
    .await;
    bytes
}

#[simulated]
async fn turn_wakes_only_the_followers_that_it_concerns() {
    let few = bytes_for_each_follower(2).await;
    let many = bytes_for_each_follower(12).await;
    assert!(2 * many < 3 * few, "{few} bytes among few followers, and {many} among many");
}
