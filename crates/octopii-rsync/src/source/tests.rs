//! The file list and the scope of the receiver. The expected lists are those of rsync.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use octopii_vfs::{EntryKind, RealVfs, Vfs};

use super::*;
use crate::change::Change;
use crate::selection::scope::TransferScope;

struct Home {
    dir: tempfile::TempDir,
    said: Arc<Mutex<Vec<Change>>>,
}

/// Words that begin with `@` are paths in the home. `_` separates the parts of a rule.
impl Home {
    /// An entry is `DIR/`, `FILE`, `FILE=CONTENT` or `LINK>TARGET`.
    fn new(entries: &str) -> Self {
        let home = Self { dir: tempfile::tempdir().unwrap(), said: Arc::default() };
        for entry in entries.split(' ') {
            let (name, rest) = entry.split_once(['=', '>']).unwrap_or((entry, ""));
            fs::create_dir_all(home.path(name.rsplit_once('/').map_or("", |(dir, _)| dir)))
                .unwrap();
            match () {
                () if entry.contains('>') => symlink(rest, home.path(name)).unwrap(),
                () if name.ends_with('/') => {}
                () => fs::write(home.path(name), rest).unwrap(),
            }
        }
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn options(&self, words: &str) -> (Options, Vec<OsString>) {
        let home = format!("{}/", self.dir.path().display());
        let words: Vec<_> =
            words.split(' ').chain(["dst"]).map(|it| it.replace('@', &home).into()).collect();
        let options = Options::parse(&words).unwrap();
        let sources = options.paths[..options.paths.len() - 1].to_vec();
        (options, sources)
    }

    fn source(&self, words: &str) -> Arc<SourceView> {
        let ((options, sources), said) = (self.options(words), Arc::clone(&self.said));
        SourceView::new(&options, &sources, Arc::new(move |change| said.lock().push(change)))
            .unwrap()
    }

    /// Returns the scope of a pull.
    fn scope(&self, words: &str) -> Result<TransferScope, Error> {
        let (mut options, sources) = self.options(words);
        options.paths[0] = "host:".into();
        TransferScope::new(&options, &sources, None)
    }

    /// Returns the file list. The receiver of a pull must admit all of it.
    fn list(&self, words: &str) -> String {
        let (source, scope, mut listed) =
            (self.source(words), self.scope(words).unwrap(), Vec::new());
        let mut todo = vec![PathBuf::new()];
        while let Some(dir) = todo.pop() {
            for path in source.list(&dir).unwrap().map(|name| dir.join(name)) {
                let kind = match source.status(&path) {
                    Err(e) if cause(&e) == Some(ViewError::Hidden) => continue,
                    status => status.unwrap().attributes.kind,
                };
                assert!(scope.admits(&path, kind == EntryKind::Directory), "{path:?} of {words}");
                let mark = [(EntryKind::Directory, "/"), (EntryKind::Link, ">")]
                    .map(|(it, mark)| mark.repeat((it == kind).into()));
                listed.push(format!("{}{}", path.display(), mark.concat()));
                todo.extend((kind == EntryKind::Directory).then_some(path));
            }
        }
        listed.sort();
        listed.join(" ")
    }

    fn errors(&self) -> usize {
        self.said.lock().drain(..).filter(|change| matches!(change, Change::Error(_))).count()
    }
}

fn cause(error: &io::Error) -> Option<ViewError> {
    error.get_ref()?.downcast_ref().copied()
}

#[test]
fn arguments_select_and_name_entries() {
    let home = Home::new("s/f s/a/g s/a/b/h s/e/e/ t/f/i t/a/k list=a/b/h\n#f\n../f\ne/\n");
    for (words, list) in [
        ("-r @s/a", "a/ a/b/ a/b/h a/g"),
        ("-r @s/a/", "b/ b/h g"),
        ("-d @s/a/. @s/e", "b/ e/ g"),
        ("-t @s/a @s/f", "f"),
        ("-rm @s/ @t/", "a/ a/b/ a/b/h a/g a/k f/ f/i"),
        ("-rm -fP_e/ --exclude=a @s/", "e/ e/e/ f"),
        ("-rR @./s/a/b @t/./a/k", "a/ a/k s/ s/a/ s/a/b/ s/a/b/h"),
        ("-rR --exclude=a --exclude=f @s/./a/g @s/./f", "a/ a/g"),
        ("-a --files-from=@list @s", "a/ a/b/ a/b/h e/ e/e/ f"),
    ] {
        assert_eq!((&*home.list(words), home.errors()), (list, 0), "{words}");
    }
    assert_eq!((&*home.list("-r @s/missing @s/f"), home.errors()), ("f", 1));
    assert_eq!((&*home.list("-r --ignore-missing-args @s/missing"), home.errors()), ("", 0));
}

#[test]
fn first_matching_rule_decides() {
    let home = Home::new("s/f s/x.o s/a/f s/a/y.o s/a/a/f rules=+_y.o\n-_*.o\n");
    for (rules, list) in [
        ("--exclude=a/*", "a/ f x.o"),
        ("--exclude=/a/f --exclude=*.o", "a/ a/a/ a/a/f f"),
        ("--exclude=a/f --exclude=f/", "a/ a/a/ a/y.o f x.o"),
        ("--exclude=**/f", "a/ a/a/ a/y.o x.o"),
        ("--include=a/*** --exclude=*", "a/ a/a/ a/a/f a/f a/y.o"),
        ("-fhide,!_*/", "a/ a/a/"),
        ("--exclude=* -f! -f-/_s/a -fP_f", "f x.o"),
        ("-f._@rules --exclude=f", "a/ a/a/ a/y.o"),
    ] {
        assert_eq!(home.list(&format!("-r {rules} @s/")), list, "{rules}");
    }
}

#[test]
fn directories_add_their_own_rules() {
    let home =
        Home::new(".r=-_up s/.r=-_/top\n-_deep s/up s/top s/a/top s/a/deep s/b/.r=! s/b/deep");
    for (rule, list) in [
        (":e_.r", "a/ a/top b/ b/deep up"),
        (":ne_.r", "a/ a/deep a/top b/ b/deep up"),
        (":e_../.r", "a/ a/top b/ b/deep"),
    ] {
        assert_eq!(home.list(&format!("-r -f{rule} @s/")), list, "{rule}");
    }
    // What the rules would hide is unknown.
    fs::write(home.path("s/a/.r"), "nonsense").unwrap();
    assert_eq!((&*home.list("-r -f:e_.r @s/"), home.errors()), ("a/ b/ b/deep up", 1));
}

#[test]
fn unsupported_and_wrong_rules_are_refused() {
    let home = Home::new("s/ sided=H_a");
    fs::write(home.path("self"), format!(". {}", home.path("self").display())).unwrap();
    let codes =
        ["-x_a", "-C_a", "a", "-", "!a", "Hr_a", ":!_a", ".s_@sided", "._@self", "._@missing"]
            .map(|rule| home.scope(&format!("-r -f{rule} @s/")).unwrap_err().code.0);
    assert_eq!(codes, [4, 1, 1, 1, 1, 1, 1, 1, 1, 11]);
}

#[test]
fn links_are_followed_as_asked_and_loops_end() {
    let home = Home::new("out s/f s/d/g s/in>f s/far>../out s/dir>d");
    assert_eq!(home.list("-a @s/dir @s/dir/"), "dir> g");
    assert_eq!(home.list("-ak @s/"), "d/ d/g dir/ dir/g f far> in>");
    assert_eq!(home.list("-aL @s/"), "d/ d/g dir/ dir/g f far in");
    assert_eq!(home.list("-a --copy-unsafe-links @s/"), "d/ d/g dir> f far in>");
    assert_eq!(home.errors(), 0);
    let home = Home::new("s/a/to>../b s/b/to>../a s/none>none");
    assert_eq!((&*home.list("-aL @s/"), home.errors()), ("a/ a/to/ b/ b/to/", 3));
}

#[test]
fn receiver_admits_and_removes_only_what_was_asked_for() {
    let home = Home::new("s/");
    let scope = home.scope("-rR --exclude=*.o s/./a/b s/./logs/*.gz").unwrap();
    let admitted = ["a/b/c", "logs/1.gz", "a", "a/c", "a/b/c.o", "logs/1", "c"]
        .map(|it| scope.admits(it.as_ref(), false));
    assert_eq!(admitted, [true, true, false, false, false, false, false]);
    assert_eq!(
        ["", "a", "a/b", "a/b/c"].map(|it| scope.deletes_in(it.as_ref())),
        [false, false, true, true]
    );
    let scope = home.scope("-r --exclude=key -F s/*").unwrap();
    assert!(!scope.deletes_in("".as_ref()));
    assert_eq!(
        ["a", ".bashrc", "a/key"].map(|it| scope.admits(it.as_ref(), false)),
        [true, false, false]
    );
    let scope = home.scope("-r ~ann").unwrap();
    assert_eq!(
        ["ann", "ann/a", "bob"].map(|it| scope.admits(it.as_ref(), true)),
        [true, true, false]
    );
    let scope = home.scope("-d s/").unwrap();
    assert_eq!(["", "a"].map(|it| scope.deletes_in(it.as_ref())), [true, false]);
}

#[test]
fn rules_protect_entries_of_the_receiver() {
    let home = Home::new("d/a/.r=-_own d/b/");
    let protected = |words: &str, is_in_removed| {
        let scope = home
            .scope(&format!("-r --delete -f:_.r --exclude=up/* -fP_p -fH_h -f-p_o {words}"))
            .unwrap();
        let paths = ["a/up/x", "a/own", "b/own", "own", "p", "h", "o"].into_iter();
        let kept = paths.filter(|it| {
            scope.protects(&home.path("d"), it.as_ref(), false, is_in_removed).unwrap()
        });
        kept.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(protected("s/", false), "a/up/x a/own p o");
    assert_eq!(protected("s/", true), "a/up/x a/own p");
    assert_eq!(protected("--delete-excluded s/", false), "p");
}

#[test]
fn rules_from_before_the_run_protect() {
    let home = Home::new("d/a/.r=P_kept");
    let (scope, root) = (home.scope("-r --delete -f:_.r s/").unwrap(), home.path("d"));
    scope.enter(&root, "a".as_ref()).unwrap();
    fs::write(home.path("d/a/.r"), "").unwrap();
    assert!(scope.protects(&root, "a/kept".as_ref(), false, false).unwrap());
    scope.forget_rules();
    assert!(!scope.protects(&root, "a/kept".as_ref(), false, false).unwrap());
}

#[test]
fn delayed_copy_of_an_earlier_attempt_does_not_count() {
    let home = Home::new("s/f");
    let source = home.source("-r --remove-source-files --delay-updates @s/");
    source.status("f".as_ref()).unwrap();
    source.stored("f".as_ref());
    source.status("".as_ref()).unwrap();
    source.remove_stored(&|| false);
    assert!(home.path("s/f").exists());
}

#[test]
fn incomplete_list_proves_no_absence() {
    let home = Home::new("s/f t/g");
    let answer = |source: &SourceView| cause(&source.attributes("stray".as_ref()).unwrap_err());
    assert_eq!(answer(&home.source("-r --delete @s/ @missing/")), Some(ViewError::Incomplete));
    let source = home.source("-r --delete @s/ @t/");
    assert_eq!(answer(&source), None);
    fs::rename(home.path("t"), home.path("old")).unwrap();
    fs::create_dir(home.path("t")).unwrap();
    // The sender checks each directory at its end.
    source.attributes("".as_ref()).unwrap();
    assert_eq!(answer(&source), Some(ViewError::Incomplete));
}

/// A mount point of `-x` is such a directory, and its receiver cannot know that.
#[test]
fn directory_without_its_content_proves_no_absence() {
    let home = Home::new("s/d/");
    let answer = |words| cause(&home.source(words).attributes("d/stray".as_ref()).unwrap_err());
    assert_eq!(
        ["-d --delete @s/", "-r --delete @s/"].map(answer),
        [Some(ViewError::Incomplete), None]
    );
}

#[test]
fn only_a_list_of_one_entry_takes_the_name_of_the_destination() {
    let home = Home::new("s/f s/e/");
    let single =
        ["@s/f", "@s/e", "--exclude=* @s/", "@s/f @s/missing", "@s/f @s/f", "@s", "-R @./s/f"]
            .map(|words| home.source(&format!("-r {words}")).single_file());
    assert_eq!(
        single,
        [Some("f"), Some("e"), Some(""), Some("f"), None, None, None].map(|it| it.map(Into::into))
    );
}

/// A write counts as a change even if the writer has restored the size and the modification time.
#[test]
fn only_acknowledged_and_unchanged_sources_are_removed() {
    let home = Home::new("s/sent s/twin s/failed s/grown s/replaced=a s/disguised=a");
    fs::hard_link(home.path("s/twin"), home.path("s/twin2")).unwrap();
    let source = home.source("-r --remove-source-files @s/");
    for name in source.names("".as_ref()).unwrap() {
        source.status(name.as_ref()).unwrap();
        if name != "failed" {
            source.stored(name.as_ref());
        }
    }
    fs::write(home.path("s/grown"), "more").unwrap();
    for name in ["s/replaced", "s/disguised"].map(|name| home.path(name)) {
        use std::os::unix::fs::MetadataExt;
        let before = name.metadata().unwrap();
        if name.ends_with("replaced") {
            fs::rename(&name, home.path("old")).unwrap();
        }
        // The clock of a file system is coarse.
        while !name.metadata().is_ok_and(|now| now.ctime_nsec() != before.ctime_nsec()) {
            fs::write(&name, "b").unwrap();
            fs::File::open(&name).unwrap().set_modified(before.modified().unwrap()).unwrap();
        }
    }
    source.remove_stored(&|| false);
    assert_eq!(home.errors(), 3);
    assert_eq!(home.list("-r @s/"), "disguised failed grown replaced");
}

#[test]
fn receiver_recognizes_the_source_itself() {
    let home = Home::new("s/f copy");
    let attributes =
        home.source("-r --remove-source-files @s/").extended_attributes("f".as_ref()).unwrap();
    let dir = RealVfs.open_dir(home.dir.path()).unwrap();
    assert_eq!(
        ["s/f", "copy"].map(|path| is_same_file(&attributes, &*dir, path.as_ref())),
        [true, false]
    );
}
