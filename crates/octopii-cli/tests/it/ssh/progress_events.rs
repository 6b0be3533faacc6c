//! `--progress-events`.

use super::*;

const SIZE: u64 = 6 << 20;

impl Scene {
    /// Runs a slow transfer, and returns its objects.
    fn slow(&self, line: &str) -> Vec<Value> {
        let options = ["--json", "--progress-events", "--limit-rate", "3M"];
        objects(&self.run(&Vec::from_iter(line.split(' ').chain(options))))
    }
}

fn events_of<'a>(objects: &'a [Value], peer: &str) -> Vec<&'a Value> {
    objects
        .iter()
        .filter(|object| object["event"] == "progress" && object["peer"] == peer)
        .collect()
}

#[test]
fn events_show_bytes_total_and_rate_until_the_end() {
    let scene = Scene::new(&["web1", "web2"]);
    scene.put("videos/film", noise(SIZE as usize));
    for (line, peers, path) in [
        ("send videos/film web1:", &["web1:"][..], "videos/film"),
        ("send videos web1:all web2:all", &["web1:all", "web2:all"], "videos"),
        ("send videos web1:live --release", &["web1:live"], "videos"),
        ("get web1:film back/", &["web1:film"], "film"),
        ("get web1:all/videos back/", &["web1:all/videos"], "videos"),
    ] {
        let objects = scene.slow(line);
        for peer in peers {
            let events = events_of(&objects, peer);
            let is_midway = |event: &&Value| (1..SIZE).contains(&event["bytes"].as_u64().unwrap());
            let midway = events
                .iter()
                .copied()
                .find(is_midway)
                .unwrap_or_else(|| panic!("{line}: {objects:?}"));
            assert!(
                midway["total"] == SIZE && midway["bytes_per_second"].is_u64(),
                "{line}: {midway}"
            );

            let last = events.last().unwrap();
            assert!(last["bytes"] == SIZE && last["total"] == SIZE, "{line}: {last}");
            assert!(last["phase"] == "done" && last["path"] == path, "{line}: {last}");
        }
        assert!(
            objects.last().unwrap().get("event").is_none(),
            "the result comes last: {objects:?}"
        );
    }
}

#[test]
fn a_stream_has_a_total_only_at_its_end() {
    let scene = Scene::new(&["web1"]);
    scene.put("film", noise(SIZE as usize));
    let objects = scene.slow("send --exec=cat<film copy web1:");
    let events = events_of(&objects, "web1:");
    let [earlier @ .., last] = &events[..] else { panic!("{objects:?}") };
    assert!(
        !earlier.is_empty() && earlier.iter().all(|event| event["total"].is_null()),
        "{objects:?}"
    );
    assert!(last["bytes"] == SIZE && last["total"] == SIZE, "{last}");
}

#[test]
fn a_watch_has_events_too() {
    let scene = Scene::new(&["web1"]);
    for line in [["send", "site", "web1:"], ["get", "web1:site", "back/"]] {
        let mut watch = Running::spawn(scene.command(&line).args(["--watch", "--progress-events"]));
        let objects: Vec<_> = std::iter::repeat_with(|| watch.line())
            .take_while(|it| it["in_step"] != true)
            .collect();
        let peer = line.into_iter().find(|word| word.contains(':')).unwrap();
        assert!(!events_of(&objects, peer).is_empty(), "{objects:?}");
    }
}

#[test]
fn events_need_both_options() {
    let scene = Scene::new(&["web1"]);
    assert!(
        events_of(&objects(&scene.run(&["send", "site", "web1:", "--json"])), "web1:").is_empty()
    );
    scene.warns(&["send", "site", "web1:", "--progress-events"], "no effect without --json");
}
