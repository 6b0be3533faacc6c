//! Names the command that a user means by the word of another tool. clap compares only letters, and
//! would answer `kv set` with `kv get`.

/// Each command, with the guesses that stand for it.
const GUESSES: [(&str, &[&str]); 17] = [
    ("cluster backup", &["backup", "snapshot", "cluster snapshot"]),
    ("cluster remove", &["cluster rm", "cluster delete"]),
    (
        "cluster status",
        &[
            "status",
            "health",
            "member",
            "members",
            "cluster health",
            "cluster list",
            "cluster ls",
            "cluster members",
        ],
    ),
    ("http-token list", &["http-token ls"]),
    ("http-token revoke", &["http-token rm", "http-token delete"]),
    ("kv del", &["del", "kv rm", "kv remove", "kv delete", "kv unset"]),
    ("kv get", &["kv read", "kv cat"]),
    ("kv list", &["kv ls", "kv keys"]),
    ("kv put", &["set", "kv set", "kv add", "kv write"]),
    ("ls", &["list"]),
    ("recv", &["receive"]),
    ("release list", &["release ls", "release history"]),
    (
        "release put",
        &["deploy", "release create", "release deploy", "release publish", "release push"],
    ),
    ("release rm", &["release del", "release delete", "release remove"]),
    ("release undo", &["rollback", "release rollback", "release revert"]),
    ("token list", &["token ls"]),
    ("token revoke", &["token rm", "token delete"]),
];

/// Returns a question with the command that a line such as `octopii kv set` stands for.
pub(super) fn suggestion(typed: &str) -> Option<String> {
    let guess = typed.strip_prefix("octopii ")?;
    let (meant, _) = GUESSES.iter().find(|(_, guesses)| guesses.contains(&guess))?;
    Some(format!("did you mean `octopii {meant}`?"))
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::GUESSES;

    #[test]
    fn each_meant_command_exists_and_no_guess_does() {
        let all = crate::args::Args::command();
        let exists =
            |line: &str| line.split(' ').try_fold(&all, Command::find_subcommand).is_some();
        for (meant, guesses) in GUESSES {
            assert!(exists(meant) && !guesses.iter().copied().any(exists), "{meant}");
        }
    }
}
