//! Completions and man pages.

use std::fs;

use serde_json::Value;

use crate::{Home, failed, succeeded};

#[test]
fn completions_name_commands_and_options_but_no_hidden_command() {
    let home = Home::new();
    for shell in ["bash", "zsh", "fish"] {
        let script = succeeded(&home.run(&["completions", shell]));
        assert!(script.contains("transfer-leader") && script.contains("no-form"), "{shell}");
        assert!(!script.contains("man-pages") && !script.contains("octopii-cli"), "{shell}");
        let object: Value =
            serde_json::from_str(&succeeded(&home.run(&["completions", shell, "--json"]))).unwrap();
        assert_eq!(object["script"], script);
    }
    assert_eq!(home.run(&["completions", "cmd"]).status.code(), Some(2));
}

#[test]
fn each_visible_command_has_a_man_page() {
    let home = Home::new();
    succeeded(&home.run(&["man-pages", "man/man1"]));
    let page = |name: &str| fs::read_to_string(home.path().join(format!("man/man1/{name}.1")));
    assert!(page("octopii").unwrap().contains("Exit codes"));
    assert!(page("octopii-node").unwrap().contains("Never form a new cluster"));
    assert!(page("octopii-kv-put").unwrap().contains("OCTOPII_NODES"));
    assert!(page("octopii-send").unwrap().contains("Print JSON"));
    assert!(!page("octopii-rsync").unwrap().contains("json"));
    assert!(page("octopii-remote").is_err());

    failed(&home.run(&["man-pages", "man/man1/octopii.1"]), 1, "cannot write man pages to");
}

#[test]
fn common_guesses_name_the_right_command() {
    let home = Home::new();
    for (typed, meant) in [
        ("kv set a 1", "kv put"),
        ("kv --node 127.0.0.1:1 rm a", "kv del"),
        ("status", "cluster status"),
        ("release rollback site", "release undo"),
    ] {
        let output = home.run(&Vec::from_iter(typed.split(' ')));
        assert_eq!(output.status.code(), Some(2));
        assert!(crate::stderr(&output).contains(&format!("mean `octopii {meant}`?")), "{output:?}");
    }
}
