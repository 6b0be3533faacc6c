//! Many small files travel in one transfer, with the results that each would have by itself.

use octopii::transfer::Digest;

use super::*;

const FILES: usize = 60;

fn scene() -> Scene {
    let scene = Scene::empty(&["source", "web1"]);
    for n in 0..FILES {
        scene.put(format!("hosts/source/logs/{n:02}"), format!("content {n}"));
    }
    scene
}

fn send(scene: &Scene) -> (Output, Vec<Value>) {
    let output = scene.run(&["send", "--json", "--from", "source", "logs/*", "web1:in/"]);
    let printed = stdout(&output);
    let lines = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let results = lines.filter(|line| line["event"].is_null() && line["path"].is_string());
    (output, results.collect())
}

#[test]
fn each_file_has_its_own_result() {
    let scene = scene();
    let mode = |path| fs::metadata(scene.path(path)).unwrap().permissions().mode() & 0o777;
    let set_mode =
        |path, mode| fs::set_permissions(scene.path(path), PermissionsExt::from_mode(mode));
    scene.put("hosts/web1/in/07", "content 7");
    scene.put("hosts/web1/in/08", "content X");
    set_mode("hosts/web1/in", 0o711).unwrap();
    set_mode("hosts/source/logs/09", 0o640).unwrap();

    let (output, results) = send(&scene);
    succeeded(&output);
    assert_eq!(results.len(), FILES);
    for (n, result) in results.iter().enumerate() {
        let content = format!("content {n}");
        assert_eq!(scene.text(format!("hosts/web1/in/{n:02}")), content);
        assert_eq!(result["path"], format!("logs/{n:02}"));
        assert_eq!(result["sha256"], Digest::of(content.as_bytes()).to_string());
        assert_eq!(result["resumed"], if n == 7 { content.len() } else { 0 });
    }
    assert_eq!(results[1]["seconds"], results[FILES - 2]["seconds"], "they share a transfer");
    assert_eq!((mode("hosts/web1/in"), mode("hosts/web1/in/09")), (0o711, 0o640));
    assert_eq!(scene.path("hosts/web1/in").read_dir().unwrap().count(), FILES);
}

#[test]
fn sender_learns_nothing_about_other_files_of_the_destination() {
    let scene = scene();
    let time = std::time::UNIX_EPOCH;
    for path in ["hosts/source/logs/05", "hosts/web1/in/private/secret"] {
        scene.put(path, noise(500_000));
        fs::File::open(scene.path(path)).unwrap().set_modified(time).unwrap();
    }

    let (output, results) = send(&scene);
    succeeded(&output);
    assert_eq!(results[5]["resumed"], 0);
    assert!(results[5]["sent_bytes"].as_u64().unwrap() > 400_000, "{}", results[5]);
}

#[test]
fn file_replaces_no_symlink_or_directory_and_follows_its_own_symlink() {
    let scene = scene();
    fs::create_dir_all(scene.path("hosts/web1/in/10")).unwrap();
    symlink("elsewhere", scene.path("hosts/web1/in/11")).unwrap();
    fs::remove_file(scene.path("hosts/source/logs/30")).unwrap();
    symlink("31", scene.path("hosts/source/logs/30")).unwrap();

    let (output, results) = send(&scene);
    assert_eq!(output.status.code(), Some(1));
    let failures = results.iter().filter(|result| result["success"] == false);
    assert_eq!(Vec::from_iter(failures.map(|result| &result["path"])), ["logs/10", "logs/11"]);
    assert!(scene.path("hosts/web1/in/10").is_dir() && scene.path("hosts/web1/in/11").is_symlink());
    assert_eq!(scene.text("hosts/web1/in/30"), "content 31");
    assert_eq!(scene.text("hosts/web1/in/12"), "content 12");
}

fn fetch(scene: &Scene, options: &[&str]) -> (Output, Vec<Value>) {
    let output = scene.run(&[&["get", "--json", "source:logs/*", "in/"], options].concat());
    let printed = stdout(&output);
    let lines = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let results = lines.filter(|line| line["event"].is_null()).collect();
    (output, results)
}

#[test]
fn fetched_files_share_a_transfer_also_with_limits() {
    for options in [&[][..], &["--timeout", "1h"], &["--limit-rate", "10M"]] {
        let scene = scene();
        let (output, results) = fetch(&scene, options);
        succeeded(&output);
        assert_eq!(results.len(), FILES);
        for (n, result) in results.iter().enumerate() {
            let content = format!("content {n}");
            assert_eq!(scene.text(format!("in/{n:02}")), content);
            assert_eq!(result["path"], format!("in/{n:02}"));
            assert_eq!(result["sha256"], Digest::of(content.as_bytes()).to_string());
        }
        assert_eq!(results[1]["seconds"], results[FILES - 2]["seconds"], "{options:?}");
        assert_eq!(scene.path("in").read_dir().unwrap().count(), FILES);
    }
}

#[test]
fn fetched_files_follow_the_rule_for_existing_names() {
    for (rule, code, text, files) in [
        ("replace", 0, "content 8", FILES),
        ("skip", 0, "mine", FILES),
        ("refuse", 1, "mine", FILES),
        ("keep-both", 0, "mine", FILES + 1),
    ] {
        let scene = scene();
        scene.put("in/08", "mine");
        let (output, _) = fetch(&scene, &["--existing", rule]);
        assert_eq!(output.status.code(), Some(code), "{rule}: {output:?}");
        assert_eq!([scene.text("in/08"), scene.text("in/09")], [text, "content 9"], "{rule}");
        assert_eq!(scene.path("in").read_dir().unwrap().count(), files, "{rule}");
    }
}

#[test]
fn delete_acts_only_inside_each_of_many_directories() {
    for (line, copy) in [
        ("get --delete --existing replace source:projects/* in/", "in"),
        ("send --delete --from source projects/* web1:in/", "hosts/web1/in"),
    ] {
        let scene = scene();
        for n in 0..20 {
            scene.put(format!("hosts/source/projects/{n:02}/file"), n.to_string());
        }
        for path in ["07/old", "mine", "other/file"] {
            scene.put(format!("{copy}/{path}"), "");
        }
        succeeded(&scene.line(line));
        assert_eq!(scene.names(&format!("{copy}/07")), "file", "{line}");
        assert_eq!(scene.text(format!("{copy}/19/file")), "19");
        assert!(["mine", "other/file"].iter().all(|path| scene.path(copy).join(path).exists()));
    }
}

#[test]
fn the_entries_of_many_directories_stand_above_their_own_result() {
    for line in [
        "get --json -n source:projects/* .",
        "get --json -v source:projects/* .",
        "send --json -n --from source projects/* web1:",
        "send --json -v --from source projects/* web1:",
    ] {
        let scene = scene();
        for n in 0..20 {
            scene.put(format!("hosts/source/projects/{n:02}/in-{n:02}"), "content");
        }
        let printed = succeeded(&scene.line(line));
        let objects = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let label = |object: Value| match object["kind"].as_str() {
            Some("directory") => object["name"].as_str().map(str::to_owned),
            _ => object["path"].as_str().filter(|path| path.starts_with("in-")).map(str::to_owned),
        };
        let expected = (0..20).flat_map(|n| [format!("in-{n:02}"), format!("{n:02}")]);
        assert_eq!(Vec::from_iter(objects.filter_map(label)), Vec::from_iter(expected), "{line}");
    }
}

#[test]
fn a_list_from_find_selects_the_same_files_on_each_route() {
    for (line, source, copy) in [
        ("send site web1:in/", "site", "hosts/web1/in"),
        ("get source:site in/", "hosts/source/site", "in"),
        ("send --from source site web1:in/", "hosts/source/site", "hosts/web1/in"),
    ] {
        let scene = scene();
        for name in ["listed", "other"] {
            scene.put(format!("{source}/{name}"), "");
        }
        scene.put("list", "site/listed\n");
        succeeded(&scene.line(&format!("{line} --files-from list")));
        assert_eq!(scene.names(&format!("{copy}/site")), "listed", "{line}");
    }
}
