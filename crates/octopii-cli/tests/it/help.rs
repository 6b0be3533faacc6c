//! The help, and the usage that an error shows.

use crate::{Home, stderr, succeeded};

fn help(args: &[&str], columns: usize) -> String {
    succeeded(&Home::new().command(args).env("COLUMNS", columns.to_string()).output().unwrap())
}

fn widest(text: &str) -> usize {
    text.lines().map(|line| line.chars().count()).max().unwrap()
}

#[test]
fn short_help_of_a_transfer_fits_a_screen() {
    for command in ["send", "get"] {
        let short = help(&[command, "-h"], 80);
        assert!(short.lines().count() < 24 && widest(&short) <= 80, "{short}");
        assert_eq!(
            short.lines().filter(|line| line.trim_start().starts_with('-')).count(),
            8,
            "{short}"
        );
        assert!(
            !short.contains("--limit-rate")
                && help(&[command, "--help"], 80).contains("--limit-rate")
        );
    }
}

#[test]
fn help_wraps_to_the_terminal_and_ends_with_examples() {
    for command in
        [&[][..], &["send"], &["get"], &["rsync"], &["node"], &["cluster"], &["release", "put"]]
    {
        let args = [command, &["--help"]].concat();
        let narrow = help(&args, 80);
        let wide = help(&args, 300);
        for (text, limit) in [(&narrow, 80), (&wide, 100)] {
            assert!(widest(text) <= limit, "{text}");
            let (_, last) = text.trim_end().rsplit_once("\n\n").unwrap();
            assert!(last.starts_with("Examples:\n  octopii "), "{text}");
        }
        assert!(narrow.lines().count() > wide.lines().count() || command.is_empty());
    }
}

#[test]
fn commands_for_files_come_first_however_the_help_is_requested() {
    let without_command = stderr(&Home::new().run(&[]));
    for text in [without_command, help(&["-h"], 80), help(&["--help"], 80), help(&["help"], 80)] {
        assert!(text.contains("<COMMAND>\n\nCopy files:\n  send "), "{text}");
        assert!(!text.contains("man-pages") && !text.contains('\x1b'), "{text}");
    }
    assert_eq!(help(&["help", "kv", "put"], 80), help(&["kv", "put", "--help"], 80));
}

#[test]
fn unknown_option_of_a_copy_leads_to_rsync() {
    let error = stderr(&Home::new().run(&["send", "-u", ".", "web1:"]));
    assert!(
        error.contains("`octopii rsync` has the options") && !error.contains("as a value"),
        "{error}"
    );
    let typo = stderr(&Home::new().run(&["send", "--delte", ".", "web1:"]));
    assert!(typo.contains("'--delete'") && !typo.contains("rsync"), "{typo}");
}

#[test]
fn usage_error_shows_the_usage_of_its_own_command() {
    let cases = [
        // The command finds these after parsing.
        (&["kv", "watch", "--exact"][..], "kv watch"),
        (&["kv", "--timeout", "1s", "watch", "--exact"], "kv watch"),
        (&["send", "--transport", "ssh", "."], "send"),
        (&["send", "-av", "-h", ".", "web1:"], "send"),
        // The parser finds these.
        (&["kv", "put", "key", "value", "--ttl", "soon"], "kv put"),
        (&["get", "--transport", "pigeon", "web1:file"], "get"),
        (&["release", "put", "site"], "release put"),
    ];
    for (args, command) in cases {
        let output = Home::new().run(args);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(stderr(&output).contains(&format!("\nUsage: octopii {command} ")), "{output:?}");
    }
}
