//! A copy names a symlink or a limit that stops a file.

use super::*;

fn all_text(output: &Output) -> String {
    succeeded(output) + &stderr(output)
}

#[test]
fn single_file_replaces_no_symlink_and_a_dry_run_says_so() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/a", "new");
    symlink("site/index.html", scene.path("link")).unwrap();
    for flags in [&["-n"][..], &[]] {
        failed(&scene.run(&[&["get", "web1:a", "link"], flags].concat()), 1, "exists");
    }
    assert_eq!(scene.text("link"), "index");
}

#[test]
fn rsync_replaces_a_symlink_without_a_word() {
    let scene = Scene::new(&["web1"]);
    fs::create_dir(scene.path("hosts/web1/site")).unwrap();
    symlink("elsewhere", scene.path("hosts/web1/site/css")).unwrap();
    assert_eq!(all_text(&scene.run(&["rsync", "-a", "site", "web1:"])), "");
}

#[test]
fn limit_of_the_file_size_fails_only_the_larger_files() {
    let scene = Scene::new(&["web1"]);
    scene.put("site/big", noise(8 << 20));
    scene.put("site/css/small but too large", noise(100 << 10));
    scene.put("hosts/web1/profile", "ulimit -f 128");

    let output = scene.run(&["send", "site", "web1:"]);
    failed(&output, 1, "2 entries");
    assert_eq!(stdout(&output).matches("ulimit -f").count(), 2, "{output:?}");
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
    assert_eq!(scene.text("hosts/web1/site/css/main.css"), "css");
    assert_eq!(scene.logins("web1").len(), 1);

    failed(&scene.run(&["send", "site/big", "web1:"]), 1, "ulimit -f");
}

#[test]
#[cfg(target_os = "linux")]
fn programs_ignore_the_signals_that_the_command_has_inherited_as_ignored() {
    let report = "grep SigIgn /proc/self/status";
    for traps in [":", "trap '' HUP INT XFSZ"] {
        let scene = Scene::new(&["web1"]);
        scene.put("hosts/web1/profile", format!("{report} >of-login"));
        let send = format!("bin/octopii send -e 'sh login' --exec '{report}' of-exec web1:");
        let line = format!("{traps}; {report} >expected; exec {send}");
        succeeded(&scene.home.program("sh", &["-c", &line]).output().unwrap());

        // The C library reserves the signals above 31.
        let standard = |path| {
            let mask = scene.text(path).trim().rsplit('\t').next().unwrap().to_owned();
            u64::from_str_radix(&mask, 16).unwrap() & 0x7fff_ffff
        };
        assert_eq!(standard("hosts/web1/of-exec"), standard("expected"), "{traps}");
        assert_eq!(standard("hosts/web1/of-login"), standard("expected"), "{traps}");
    }
}
