//! The manual agrees with the repository.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// Returns the path and the text of each page.
fn pages() -> Vec<(PathBuf, String)> {
    let dirs = [
        "",
        "docs",
        "docs/guides",
        "docs/operations",
        "docs/reference",
        "tests",
        "tests/platforms",
    ];
    let crates = root().join("crates").read_dir().unwrap();
    let formats =
        crates.map(|entry| entry.unwrap().path().join("formats")).filter(|dir| dir.exists());
    let entries = formats.chain(dirs.map(|dir| root().join(dir))).map(|dir| dir.read_dir());
    let paths = entries.flat_map(Result::unwrap).map(|entry| entry.unwrap().path());
    let pages =
        paths.filter(|path| path.extension().is_some_and(|end| end == "md") && !path.is_symlink());
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn every_rust_block_is_a_doctest() {
    let doctests = concat!(
        include_str!("../../src/manual.rs"),
        include_str!("../../../octopii-http/src/manual.rs")
    );
    for (path, text) in pages() {
        let page = path.strip_prefix(root()).unwrap().display().to_string();
        for fence in text.lines().filter(|line| line.starts_with("```rust")) {
            assert!(matches!(fence, "```rust" | "```rust,no_run"), "{page} has {fence}");
            assert!(doctests.contains(&format!("../{page}\"")), "src/manual.rs lacks {page}");
        }
    }
}

#[test]
fn links_lead_to_files_and_headings() {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    let mut broken = Vec::new();
    for (path, text) in pages() {
        let prose: String = text.split('`').step_by(2).collect();
        let links = prose.split("](").skip(1).map(|rest| rest.split(')').next().unwrap());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_heading = || {
                let text = fs::read_to_string(&target).unwrap();
                text.lines().any(|line| line.starts_with('#') && anchor(line) == heading)
            };
            if !target.exists() || !heading.is_empty() && !has_heading() {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
