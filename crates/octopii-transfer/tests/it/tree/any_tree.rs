//! Property test: after any edits and interruptions, the copy equals the source, and nothing else
//! has changed.
//!
//! `OCTOPII_SEEDS=0..200` runs more seeds. Only root tests owners and devices.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use octopii_testkit::{seeds, simulated};
use octopii_vfs::SpecialFile;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use super::snapshot::{acl, assert_same, make_special, set_attribute, set_time, snapshot};
use super::{chmod, put};
use crate::nodes::{BLOCK, Node, content, names};
use crate::sending::Adjust;

/// Few names, so that entries often replace others.
const NAMES: [&[u8]; 6] = [b"a", b"b", b"c", b"precious", b"x y", b"\xff\n"];

struct Editor {
    rng: StdRng,
    /// Directory to which links lead.
    outside: PathBuf,
    /// Each version of a file has another time.
    clock: i64,
}

impl Editor {
    fn edit(&mut self, root: &Path) {
        let all = paths(root);
        let dirs: Vec<_> = all.iter().filter(|path| is_dir(path)).collect();
        let any = all.choose(&mut self.rng).unwrap().clone();
        let new = dirs
            .choose(&mut self.rng)
            .unwrap()
            .join(OsStr::from_bytes(NAMES.choose(&mut self.rng).unwrap()));
        let is_file = fs::symlink_metadata(&any).unwrap().is_file();
        let is_apart = !any.starts_with(&new) && !new.starts_with(&any);
        match self.rng.random_range(0..17) {
            0..=2 => self.write(clear(&new)),
            3..=5 => fs::create_dir(clear(&new)).unwrap(),
            6 => {
                let outside = self.outside.to_str().unwrap();
                let targets = [
                    "a",
                    "b/",
                    "./a//b",
                    "a/../b",
                    "../../outside",
                    outside,
                    &format!("{outside}/precious"),
                ];
                symlink(targets.choose(&mut self.rng).unwrap(), clear(&new)).unwrap();
            }
            7 => {
                let kinds =
                    [SpecialFile::Pipe, SpecialFile::Socket, SpecialFile::CharacterDevice(1, 3)];
                make_special(clear(&new), *kinds.choose(&mut self.rng).unwrap());
            }
            8 | 9 if is_apart && !is_dir(&any) => fs::hard_link(&any, clear(&new)).unwrap(),
            10 if is_apart => fs::rename(&any, clear(&new)).unwrap(),
            11 if any != root => drop(clear(&any)),
            12 if is_file => self.write(&any),
            13 if !any.is_symlink() => chmod(&any, self.rng.random_range(0..0o10000) | 0o700),
            14 => drop(lchown(
                &any,
                Some(self.rng.random_range(0..3)),
                Some(self.rng.random_range(0..3)),
            )),
            15 => {
                let name = ["user.a", "user.b", "trusted.c"].choose(&mut self.rng).unwrap();
                let value = content(self.rng.random_range(0..400));
                set_attribute(&any, name, self.rng.random_bool(0.7).then_some(&value));
            }
            _ => {
                let name = ["system.posix_acl_access", "system.posix_acl_default"]
                    .choose(&mut self.rng)
                    .unwrap();
                let value = acl(self.rng.random_range(5..8));
                set_attribute(&any, name, self.rng.random_bool(0.7).then_some(&value));
            }
        }
    }

    fn write(&mut self, path: &Path) {
        self.clock += 1;
        let len = if self.rng.random_ratio(1, 40) {
            BLOCK + 1
        } else {
            self.rng.random_range(0..3) * 100
        };
        fs::write(path, vec![self.clock as u8; len]).unwrap();
        // A default ACL can have taken permissions from the owner.
        chmod(path, 0o644);
        set_time(path, self.clock);
    }
}

fn is_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

fn paths(path: &Path) -> Vec<PathBuf> {
    let mut all = vec![path.to_owned()];
    if is_dir(path) {
        all.extend(fs::read_dir(path).unwrap().flat_map(|entry| paths(&entry.unwrap().path())));
    }
    all.sort();
    all
}

/// Removes anything at `path`.
fn clear(path: &Path) -> &Path {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).unwrap(),
        Ok(_) => fs::remove_file(path).unwrap(),
        Err(_) => {}
    }
    path
}

async fn run(seed: u64) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true).privileged(true));
    let (copy, outside) = (b.inbox().join("tree"), b.dir.path().join("outside"));
    put(&outside, "precious", b"precious");
    let mut editor =
        Editor { rng: StdRng::seed_from_u64(seed), outside: outside.clone(), clock: 1_000_000 };
    for round in 0..6 {
        let context = format!("edits {seed}, round {round}");
        (0..if round == 0 { 60 } else { 20 }).for_each(|_| editor.edit(&a.tree()));
        if round > 0 {
            // Users of the receiver make changes too, and keep a backup with hard links.
            (0..3).for_each(|_| editor.edit(&copy));
            let files = paths(&copy).into_iter().filter(|path| !is_dir(path)).step_by(3);
            files.enumerate().for_each(|(n, path)| {
                fs::hard_link(path, outside.join(format!("{round}-{n}"))).unwrap();
            });
        }
        let before = snapshot(&outside);
        if editor.rng.random_bool(0.5) {
            let (remaining, stop) =
                (AtomicU32::new(editor.rng.random_range(0..8)), Arc::new(Notify::new()));
            let stopping = Arc::clone(&stop);
            let sending = a.send_archive(&b, |mut plan| {
                plan.set_retries(100).on_progress(Arc::new(move |_| {
                    if remaining.fetch_sub(1, Ordering::Relaxed) <= 3 {
                        stopping.notify_one();
                    }
                }));
                plan
            });
            tokio::select! {
                sent = sending => drop(sent.expect(&context)),
                () = stop.notified() => {}
            }
            (0..5).for_each(|_| editor.edit(&a.tree()));
        }
        // Retries wait for the end of an interrupted transfer.
        let report =
            a.send_archive(&b, |plan| plan.with(|it| it.set_retries(100))).await.expect(&context);
        assert_eq!(report.failures, [], "{context}");
        assert_eq!(report.warnings, []);
        assert_same(&snapshot(&a.tree()), &snapshot(&copy), &context);
        let again = a.send_archive(&b, |plan| plan).await.expect(&context);
        assert_eq!((again.stored, again.removed, again.failed), (0, 0, 0), "{context}");
        assert_same(&before, &snapshot(&outside), &context);
        assert_eq!(names(b.dir.path()), ["inbox", "outside"], "{context}");
        assert!(
            names(&b.inbox()).iter().all(|name| name == "tree" || name.starts_with(".octopii-")),
            "{context}"
        );
    }
}

#[simulated]
async fn copy_equals_source_after_any_edits() {
    for _ in seeds::sweep(2, 4) {
        run(rand::random()).await;
    }
}
