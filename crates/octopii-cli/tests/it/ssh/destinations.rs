//! Produces the table of `docs/reference/destinations.md` by running each command.

#[path = "../../../../../tests/manual/generated.rs"]
mod generated;

use super::*;

const PAGE: &str = include_str!("../../../../../docs/reference/destinations.md");

const INTRODUCTION: &str = "\
# Where a copy lands

A trailing slash means different things to different tools. This table shows the path of the file
`a.txt` after a copy over ssh. The source is either that file, or the directory `site` that contains
it. At the destination, `new` and `new.txt` do not exist yet, `dir` is an existing directory with
another file in it, and `old.txt` is an existing file.

The commands are `octopii send SOURCE web1:DESTINATION`, `octopii get web1:SOURCE DESTINATION`,
`octopii rsync -a SOURCE web1:DESTINATION`, and `scp -r SOURCE web1:DESTINATION` of OpenSSH 9.2.";

const CONCLUSION: &str = "\
`send` copies into its destination, so `send site web1:www/site` creates `www/site/site`. To rename
the copy, use `--as`. Only a single file can have its full path as the destination: an existing
file, or a new path that is named like the source. That means the same name, the same extension, or
the name plus a dot and a suffix, such as `a.txt.bak`. A trailing slash always means a directory.

`get` copies into an existing directory too, unless that is an earlier copy of the source. So
`get web1:site new` creates `new`, and the same command resumes or updates it later. Octopii
recognizes the copy by a [record](transfers.md#which-directory-is-updated) on your machine. If the
name of the directory equals the source's, `--existing replace` updates it without a record:
`get --existing replace web1:backup/site site` restores `site`. For scripts, `get web1:site new/`
and `get web1:site --as new` do not depend on what exists.

If the directory in a cell already exists, such as `dir/site`, the copy updates it, and overwrites
files with the same names.

`--delete` removes files from the directory in which the copy lands. For example,
`get --delete web1:site/ dir` deletes the other file in `dir`. So try `--dry-run` first.

[Transfers](transfers.md) has the rules for existing files, and for copies without ssh.";

const SOURCES: [&str; 3] = ["a.txt", "site", "site/"];
const DESTINATIONS: [&str; 6] = ["new", "new/", "new.txt", "dir", "dir/", "old.txt"];
const CONTENT: &str = "the copy";

#[derive(Clone, Copy, PartialEq)]
enum Tool {
    Send,
    Get,
    Rsync,
    Scp,
}

/// Runs one copy between fresh machines. Returns the cell of the table.
fn outcome(tool: Tool, source: &str, destination: &str) -> String {
    let scene = Scene::empty(&["web1"]);
    let (from, to) = if tool == Tool::Get { ("hosts/web1", ".") } else { (".", "hosts/web1") };
    scene.put(format!("{from}/a.txt"), CONTENT);
    scene.put(format!("{from}/site/a.txt"), CONTENT);
    scene.put(format!("{to}/dir/other"), "");
    scene.put(format!("{to}/old.txt"), "old");

    let remote = format!("web1:{destination}");
    let output = match tool {
        Tool::Send => scene.run(&["send", source, &remote]),
        Tool::Get => scene.run(&["get", &format!("web1:{source}"), destination]),
        Tool::Rsync => scene.run(&["rsync", "-a", source, &remote]),
        Tool::Scp => {
            scene.put_program("sftp", "cd hosts/web1 && exec /usr/lib/openssh/sftp-server");
            scene.home.program("scp", &["-r", "-D", "./sftp", source, &remote]).output().unwrap()
        }
    };

    let root = scene.path(to);
    let copy = find_copy(&root);
    assert_eq!(output.status.success(), copy.is_some(), "{source} {destination}: {output:?}");
    copy.map_or("fails".into(), |path| format!("`{}`", path.strip_prefix(root).unwrap().display()))
}

fn find_copy(path: &Path) -> Option<PathBuf> {
    if path.ends_with("hosts") || path.is_symlink() {
        return None;
    }
    match fs::read_dir(path) {
        Ok(mut entries) => entries.find_map(|entry| find_copy(&entry.unwrap().path())),
        Err(_) => (fs::read(path).unwrap() == CONTENT.as_bytes()).then(|| path.to_owned()),
    }
}

/// scp differs between its versions, and can be missing. So it runs only to write the page.
fn outcome_of_scp(source: &str, destination: &str) -> String {
    if std::env::var_os("OCTOPII_WRITE_REFERENCE").is_some() {
        return outcome(Tool::Scp, source, destination);
    }
    let start = format!("| `{source}` | `{destination}` |");
    let row = PAGE.lines().find(|line| line.starts_with(&start)).expect("run `just reference`");
    row.trim_end_matches(" |").rsplit("| ").next().unwrap().to_owned()
}

#[test]
fn reference_page_says_where_each_copy_lands() {
    let mut rows = Vec::new();
    for source in SOURCES {
        for destination in DESTINATIONS {
            let [send, get, rsync] =
                [Tool::Send, Tool::Get, Tool::Rsync].map(|tool| outcome(tool, source, destination));
            let scp = outcome_of_scp(source, destination);
            rows.push([format!("`{source}`"), format!("`{destination}`"), send, get, rsync, scp]);
        }
    }
    let titles = ["source", "destination", "`send`", "`get`", "`octopii rsync`", "scp"];
    let body = format!("{INTRODUCTION}\n\n{}{CONCLUSION}", generated::table(titles, &rows));
    generated::check("destinations.md", "runs of these commands", &body);
}
