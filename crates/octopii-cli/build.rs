//! Sets `OCTOPII_VERSION`: the version of the package, with its commit if the source is a git
//! checkout. Sets `HASH_OF_SOURCES`, by which the command recognizes its own `octopii-host`.

#![expect(clippy::disallowed_methods, reason = "a build reads its sources from the real disk")]

use std::hash::{DefaultHasher, Hasher};
use std::io;
use std::path::Path;
use std::process::Command;

/// The crates that a host runs, as suffixes of `octopii`.
const HOST_CRATES: [&str; 12] = [
    "",
    "-cli",
    "-copy",
    "-files",
    "-macros",
    "-rpc",
    "-rsync",
    "-sha256",
    "-ssh",
    "-transfer",
    "-transport",
    "-vfs",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // `dist/build` names the last commit that changed the code, so that other commits need no new
    // build.
    println!("cargo::rerun-if-env-changed=OCTOPII_COMMIT");
    let commit =
        std::env::var("OCTOPII_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(commit);
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=OCTOPII_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
    println!("cargo::rustc-env=HASH_OF_SOURCES={:016x}", hash_sources()?);
    Ok(())
}

/// Returns a hash of the code that a host runs. After an edit or a `cargo update`, `cargo run`
/// builds only the command, and leaves an outdated `octopii-host` beside it.
fn hash_sources() -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    let sources = HOST_CRATES.map(|suffix| format!("../octopii{suffix}/src"));
    for path in sources.iter().map(String::as_str).chain(["../../Cargo.lock"]) {
        // A published package has no such neighbours, and its version identifies its code.
        if Path::new(path).exists() {
            println!("cargo::rerun-if-changed={path}");
            hash_tree(path.as_ref(), &mut hasher)?;
        }
    }
    Ok(hasher.finish())
}

fn hash_tree(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if path.is_file() {
        hasher.write(&std::fs::read(path)?);
    } else if path.is_dir() {
        let mut entries: Vec<_> =
            path.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
        entries.sort();
        entries.iter().try_for_each(|entry| hash_tree(entry, hasher))?;
    }
    Ok(())
}

fn commit() -> Option<String> {
    // A vendored copy lies in the repository of another project.
    if git(&["rev-parse", "--show-prefix"])? != "crates/octopii-cli/" {
        return None;
    }
    // The reflog changes with every commit and checkout. Cargo would treat a missing file as always
    // changed.
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
