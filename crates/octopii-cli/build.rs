//! Sets `OCTOPII_VERSION`: the version of the package, with its commit if the source is a git
//! checkout.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // `dist/build` names the last commit that changed the code, so that other commits need no new
    // build.
    println!("cargo::rerun-if-env-changed=OCTOPII_COMMIT");
    let commit =
        std::env::var("OCTOPII_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(commit);
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=OCTOPII_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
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
