//! The command compresses by itself if the link is slow. A rate limit stands for the link.

use std::fs;

use serde_json::Value;

use crate::{Home, free_addresses, succeeded};

#[test]
fn slow_transfers_are_compressed_unless_the_user_declines() {
    let home = Home::new();
    let text =
        |lines: u32| (0..lines).map(|n| format!("line {n} of some log\n")).collect::<String>();
    let large = text(50_000);
    fs::create_dir_all(home.path().join("site")).unwrap();
    fs::write(home.path().join("site/large"), &large).unwrap();
    fs::write(home.path().join("site/small"), text(20_000)).unwrap();
    let [to, from] = [0, 1].map({
        let addresses = free_addresses(2);
        move |n| addresses[n].to_string()
    });
    fs::create_dir(home.path().join("in")).unwrap();
    let _receiving = home.start(&["recv", "in", "--bind", &to]);
    let _sharing = home.start(&["share", "site", "--bind", &from]);
    let shared = format!("{from}:site");
    for (name, flag) in [("auto", "--retries=5"), ("plain", "--no-compress")] {
        let (file, stream) = (format!("{name}.file"), format!("{name}.stream"));
        let commands: [&[&str]; 4] = [
            &["send", "site/large", "--as", &file, &to],
            &["send", "site", "--as", name, &to],
            &["send", "--exec", "cat site/large", &stream, &to],
            &["get", &shared, name],
        ];
        for command in commands {
            let printed = succeeded(
                &home.run(&[&["--json"], command, &["--limit-rate", "3M", flag]].concat()),
            );
            let mut lines =
                printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            let sent = lines.find_map(|line| line["sent_bytes"].as_u64()).expect(&printed);
            assert_eq!(sent < 500_000, name == "auto", "{command:?}: {printed}");
        }
        for copy in [
            format!("in/{file}"),
            format!("in/{stream}"),
            format!("in/{name}/large"),
            format!("{name}/large"),
        ] {
            assert!(fs::read_to_string(home.path().join(&copy)).unwrap() == large, "{copy}");
        }
    }
}
