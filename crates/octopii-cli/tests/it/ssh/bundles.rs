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
