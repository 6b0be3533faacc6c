//! A host without a suitable Octopii gets this binary.

use super::*;

#[test]
fn a_host_without_a_suitable_octopii_gets_this_one_once() {
    let scene = Scene::for_plain_upload(&["web1", "arm"]);
    scene.put_program("bin/octopii", "echo 'octopii 9.9.9'; cat");
    failed(&scene.run(&["send", "site", "web1:", "--no-upload"]), 1, "install Octopii");
    assert!(!scene.path("hosts/web1/.cache").exists());
    scene.put("hosts/arm/profile", "PATH=$HOME:$PATH");
    scene.put_program("hosts/arm/uname", "echo Darwin arm64");
    failed(
        &scene.run(&["send", "site", "arm:"]),
        1,
        "does not run on Darwin arm64: install Octopii",
    );

    let upload = objects(&scene.run(&["send", "site", "web1:new", "--json"])).remove(0);
    assert_eq!(upload["event"], "upload");
    let cache = scene.path("hosts/web1/.cache/octopii");
    let names: Vec<_> = cache.read_dir().unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, [upload["sha256"].as_str().unwrap()]);
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode(cache), mode(scene.path("hosts/web1/new"))),
        (0o700, mode(scene.path("site")))
    );
    assert!(!succeeded(&scene.run(&["send", "site", "web1:again"])).contains("upload"));
    assert_eq!(scene.text("hosts/web1/again/site/index.html"), "index");
}

#[test]
fn an_upload_that_does_not_fit_is_repeated_in_the_next_place() {
    let scene = Scene::for_upload(&["web1"]);
    scene.put("hosts/web1/profile", "mkdir tmp; export TMPDIR=$PWD/tmp");
    // The first place fails in the middle of the upload.
    scene.put_program(
        "bin/cat",
        "[ -e full ] && exec /bin/cat; : >full; dd count=1 status=none; exit 1",
    );
    scene.put_program("bin/head", "echo write >>writes; exec /usr/bin/head \"$@\"");
    succeeded(&scene.run(&["send", "site", "web1:"]));
    assert_eq!(scene.text("hosts/web1/writes"), "write\nwrite\n", "one for each place");
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 0);
}

#[test]
fn a_damaged_upload_is_not_kept() {
    // The checksum of gzip would find the damage first.
    let scene = Scene::for_plain_upload(&["web1"]);
    // The last bytes of a program describe its sections, so it still runs.
    scene.put_program("bin/head", "dd bs=64k count=$(($2 - 1)) iflag=count_bytes,fullblock status=none; printf x; dd bs=1 count=1 of=/dev/null status=none");
    failed(&scene.run(&["send", "site", "web1:"]), 1, "the uploaded file is damaged");
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 0);
}

#[test]
fn without_a_cache_the_upload_is_private_and_temporary() {
    let scene = Scene::for_plain_upload(&["web1"]);
    scene.put("hosts/web1/.cache", "no directory");
    scene.put("hosts/web1/profile", "mkdir tmp; export TMPDIR=$PWD/tmp");
    // The script counts the bytes of the upload.
    scene.put_program("bin/wc", "ls -l tmp >seen; exec /usr/bin/wc \"$@\"");
    let mut watching = Running::spawn(&mut scene.command(&["send", "--watch", "site", "web1:"]));
    while watching.line()["in_step"] != true {}
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
    assert!(
        scene.text("hosts/web1/seen").contains("drwx------"),
        "{}",
        scene.text("hosts/web1/seen")
    );
    assert_eq!(
        scene.path("hosts/web1/tmp").read_dir().unwrap().count(),
        0,
        "a kill would leave the program"
    );
}
