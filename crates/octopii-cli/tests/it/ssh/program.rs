//! Keeps the size of a debug binary out of the cost of the tests.
//!
//! The first login with a state directory hashes the whole binary, which costs as much as twenty
//! small copies. An upload hashes it twice more.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::{Home, failed};

/// The file in which a state directory remembers the digest of the binary.
pub(super) const DIGEST_FILE: &str = "program-sha256";

/// The binary that Cargo has built.
pub(super) static BUILT: LazyLock<Program> =
    LazyLock::new(|| Program::new(env!("CARGO_BIN_EXE_octopii").to_owned(), &cache_dir("built")));

/// The same binary without symbols, which has about a third of the size.
pub(super) static STRIPPED: LazyLock<Program> = LazyLock::new(|| {
    let dir = cache_dir("stripped");
    Program::new(strip_into(&dir), &dir)
});

/// A binary of the command whose digest is known.
pub(super) struct Program {
    pub(super) path: String,
    digest_record: Vec<u8>,
}

impl Program {
    /// Lets the binary hash itself, unless `state_dir` has its digest from an earlier run.
    fn new(path: String, state_dir: &Path) -> Self {
        let home = Home::new();
        let mut command = home.program(&path, &["ls", "web1:"]);
        let output = command.env("OCTOPII_STATE_DIR", state_dir).output().unwrap();
        failed(&output, 4, "cannot log in");

        let digest_record = fs::read(state_dir.join(DIGEST_FILE)).unwrap();
        Self { path, digest_record }
    }

    /// Gives `home` the state of a user who has run this binary before.
    pub(super) fn remember_digest(&self, home: &Home) {
        let state_dir = home.path().join("state");
        create_private_dir(&state_dir);
        fs::write(state_dir.join(DIGEST_FILE), &self.digest_record).unwrap();
    }

    pub(super) fn size(&self) -> u64 {
        fs::metadata(&self.path).unwrap().len()
    }
}

/// Returns a directory that all runs of this user share.
fn cache_dir(name: &str) -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("octopii-{name}-{user}"));
    create_private_dir(&dir);
    dir
}

fn create_private_dir(dir: &Path) {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).unwrap();
}

/// Returns the path of a stripped copy of the binary. `strip` comes with the linker, but may not
/// know another processor. The original is then only slower.
fn strip_into(dir: &Path) -> String {
    let original = env!("CARGO_BIN_EXE_octopii");
    let built_at = fs::metadata(original).unwrap().modified().unwrap();
    let copy = format!("{}/octopii", dir.display());

    // Several processes can run tests at once.
    let lock = fs::File::open(dir).unwrap();
    lock.lock().unwrap();
    if fs::metadata(&copy).is_ok_and(|found| found.modified().unwrap() == built_at) {
        return copy;
    }

    let stripped = Command::new("strip").args(["-o", &copy, original]).output();
    if !stripped.as_ref().is_ok_and(|output| output.status.success()) {
        eprintln!("the binary keeps its symbols: {stripped:?}");
        return original.to_owned();
    }
    fs::File::open(&copy).unwrap().set_modified(built_at).unwrap();
    copy
}
