//! Recognizes sentences of hosts, where the released protocol has no code, and those of ssh and
//! of shells. No other module reads their messages.

/// Returns whether a host of ssh has failed because a path does not exist.
pub(crate) fn is_missing_path(message: &str) -> bool {
    message.ends_with("(os error 2)")
}

/// Returns whether an answer of the user can avoid this failure of OpenSSH. Its exit code is the
/// same for every error.
pub(crate) fn needs_answer(messages: &str) -> bool {
    const WORDS: [&str; 3] =
        ["Permission denied", "Host key verification failed", "authentication failures"];
    WORDS.iter().any(|words| messages.contains(words))
}

/// Returns whether a program has taken a whole line for the name of a program. Not all such
/// programs exit as a shell does.
pub(crate) fn is_not_started(messages: &str) -> bool {
    const WORDS: [&str; 3] = ["executable file", "no such file or directory", "name too long"];
    let messages = messages.to_lowercase();
    WORDS.iter().any(|words| messages.contains(words))
}

/// Returns whether OpenSSH only reports that it has stored the key of a host.
pub(crate) fn is_new_host_key(line: &str) -> bool {
    line.starts_with("Warning: Permanently added")
}
