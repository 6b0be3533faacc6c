//! A mistake that the command recognizes stops it before anything is sent or created, and the error
//! has a spelling that works.

use super::*;

/// Checks that the command has failed with a usage error, and returns its first line.
#[track_caller]
pub(super) fn usage_error(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let errors = stderr(output);
    errors.lines().find_map(|line| line.strip_prefix("error: ")).unwrap().to_owned()
}

/// Returns the spelling at the end of an error.
#[track_caller]
fn literal(output: &Output) -> String {
    let error = usage_error(output);
    let (_, spelling) = error.rsplit_once(", write ").unwrap();
    spelling.split("; did you mean").next().unwrap().to_owned()
}

#[test]
fn a_misspelled_pattern_is_refused_and_its_literal_form_matches() {
    let scene = Scene::new(&["web1"]);
    let names = ["  key", "\"key\"", "key # private", "~/key", "key.{a,b}", r"css\key"];
    let mut literals = String::new();
    for name in names {
        scene.put(format!("site/{name}"), "secret");
        scene.put("list", format!("*.log \r\n  # comment\n{name}\n"));
        let output = scene.line("send site web1: --exclude-from list");
        assert!(usage_error(&output).contains("list: line 3"), "{output:?}");
        literals += &format!("{}\n", literal(&output));
    }
    for pattern in ["../key", "site/../key", "key\t", "*.{key,pem}"] {
        for line in ["send site web1:", "get web1:site in/", "send --from web1 site web1:in/"] {
            usage_error(&scene.line(&format!("{line} --exclude {pattern}")));
        }
    }
    assert!(scene.logins("web1").is_empty() && !scene.path("in").exists());

    scene.put("list", literals);
    succeeded(&scene.line("send site web1: --exclude-from list"));
    assert_eq!(scene.names("hosts/web1/site"), "css index.html ~");
    assert_eq!(scene.names("hosts/web1/site/~"), "");
}

#[test]
fn patterns_that_work_are_not_refused() {
    let scene = Scene::new(&["web1"]);
    scene.put("site/.gitignore", "*.{a,b}\n\"key\" # private\n");
    scene.put("empty", "# nothing today\n");
    let whole = scene.path("site").display().to_string();
    let host = scene.path("hosts/web1").display().to_string();
    for line in [
        "send site web1: --exclude-from site/.gitignore --exclude css",
        "send site web1: --include *.html --exclude css",
        "send site web1: --exclude ?.html --include *.html --exclude *",
        "send hosts/../site web1: --exclude hosts/../site/css",
        &format!("send {whole} web1: --exclude {whole}/css"),
        &format!("send site web1: --exclude {host}/other/site/x --exclude /css"),
    ] {
        let output = scene.line(line);
        succeeded(&output);
        assert!(scene.path("hosts/web1/site/index.html").exists(), "{line}");
        assert!(!scene.path("hosts/web1/site/css/main.css").exists(), "{line}");
    }
    succeeded(&scene.line("send site web1: --include *.html --exclude-from empty"));
}

#[test]
fn patterns_without_an_effect_are_refused() {
    let scene = Scene::new(&["web1"]);
    for (line, words) in [
        ("send site web1: --include *.css", "add --exclude '*'"),
        ("send site web1: --exclude *.css --include main.css", "put it before"),
        ("send --exec true name web1: --exclude *.key", "cannot filter a stream"),
    ] {
        assert!(usage_error(&scene.line(line)).contains(words), "{line}");
    }
    assert!(scene.logins("web1").is_empty());
}

#[test]
fn a_pattern_with_the_whole_path_of_either_end_is_refused() {
    let scene = Scene::new(&["web1", "web2"]);
    for dir in ["hosts/web1/site", "hosts/web2/site", "copy/site"] {
        scene.put(format!("{dir}/uploads/photo"), "photo");
    }
    scene.put("hosts/web1/new/site/page", "");
    let top = scene.path("").canonicalize().unwrap().display().to_string();
    for (line, pattern) in [
        ("send site web1:", "site/css"),
        ("send site login web1:", "login"),
        ("send site web1:", "hosts/web1/site/uploads/"),
        (&format!("send site web1:{top}/hosts/web1"), "hosts/web1/site/uploads/"),
        ("send site/css --as site web1:", "hosts/web1/site/uploads/"),
        ("send --from web1 new/site web2:", "hosts/web1/new/site/page"),
        ("send --from web1 new/site web2:", "hosts/web2/site/uploads/"),
        ("get web1:new/site copy/", "hosts/web1/new/site/page"),
        ("get web1:new/site copy/", "copy/site/uploads/"),
    ] {
        let error = usage_error(&scene.line(&format!("{line} --delete --exclude {top}/{pattern}")));
        let relative = pattern.rsplit_once("site/").map_or(pattern, |(_, rest)| rest);
        assert!(error.contains(&format!("write /{relative};")), "{line}: {error}");
    }
    for dir in ["hosts/web1/site", "hosts/web2/site", "copy/site"] {
        assert_eq!(scene.names(dir), "uploads");
    }

    scene.put(format!("site/{top}/site/key"), "");
    let spelling = literal(&scene.line(&format!("send site web1:in/ --exclude {top}/site/key")));
    succeeded(&scene.line(&format!("send site web1:in/ --exclude {spelling}")));
    assert_eq!(scene.names(&format!("hosts/web1/in/site/{top}/site")), "");
}

#[test]
fn an_ambiguous_pattern_is_refused() {
    let scene = Scene::new(&["web1"]);
    for file in ["main.c", "shop/gen.c"] {
        scene.put(format!("shop/{file}"), "");
        scene.put(format!("hosts/web1/shop/{file}"), "");
    }
    for (line, copy) in [("send shop web1:in/", "hosts/web1/in"), ("get web1:shop in/", "in")] {
        let spelling = literal(&scene.line(&format!("{line} --exclude shop/*.c")));
        assert!(!scene.path(copy).exists());
        succeeded(&scene.line(&format!("{line} --exclude {spelling}")));
        assert_eq!(scene.names(&format!("{copy}/shop")), "main.c shop");
        assert_eq!(scene.names(&format!("{copy}/shop/shop")), "");
    }
}

#[test]
fn a_destination_for_a_shell_or_with_a_port_is_refused() {
    let scene = Scene::new(&["web1", "web2"]);
    scene.put("hosts/web2/site/page", "");
    scene.put("hosts/web1/srv/other", "");
    for path in ["$HOME/www/", r"My\ Files", "2222/tmp", "srv/$USER"] {
        let to = format!("web1:{path}");
        usage_error(&scene.run(&["send", "--release", "site", &to]));
        usage_error(&scene.run(&["send", "--from", "web2", "site", &to]));
        usage_error(&scene.run(&["send", "site", &to, &format!("web2:{path}")]));
        let spelling = literal(&scene.run(&["send", "site", &to]));
        assert!(!scene.path("hosts/web1").join(path).exists(), "{path}");

        succeeded(&scene.run(&["send", "site", &format!("web1:{}", spelling.trim_matches('\''))]));
        assert_eq!(scene.text(format!("hosts/web1/{path}/site/index.html")), "index");
        // It exists now.
        succeeded(&scene.run(&["send", "site", &to]));
    }
    for date in ["0622/photos", "2022/", "1922/05/"] {
        succeeded(&scene.line(&format!("send site web1:{date}")));
    }
}

#[test]
fn a_local_path_that_looks_remote_is_refused() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/dump", "dump");
    for (line, path) in [("get web1:dump", "web2:backup"), ("get web1:dump -P", "2222")] {
        let spelling = literal(&scene.line(&format!("{line} {path}")));
        assert!(!scene.path(path).exists());
        succeeded(&scene.line(&format!("{line} {spelling}")));
        assert_eq!(scene.text(path), "dump");
    }
    succeeded(&scene.line("get web1:dump dump-08:55"));

    assert_eq!(literal(&scene.line("send site web2:backup --listen 127.0.0.1:0")), "./web2:backup");
    assert_eq!(
        literal(&scene.home.run(&["recv", "web1:in", "--bind", "127.0.0.1:0"])),
        "./web1:in"
    );
    assert!(!scene.path("web1:in").exists());
}
