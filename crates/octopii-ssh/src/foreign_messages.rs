//! Recognizes the messages of other programs: OpenSSH, shells, and whatever `--rsync-path` starts.
//! Their exit codes do not tell the causes apart. No other module reads their messages.

/// Returns whether Octopii 0.1 has refused to be a remote side. It expects a number in the place of
/// the version, and exits as after any mistake in its arguments.
pub(crate) fn is_refused_version(messages: &str) -> bool {
    messages.contains("for '<PROTOCOL>'")
}

/// Returns whether OpenSSH reports that the server has refused the user, or the user the server.
/// Its exit code is the same for every error.
pub(crate) fn is_refused_login(messages: &str) -> bool {
    const WORDS: [&str; 3] =
        ["Permission denied", "Host key verification failed", "authentication failures"];
    WORDS.iter().any(|words| messages.contains(words))
}

/// Returns whether OpenSSH reports that a server has reset the connection before its first line.
pub(crate) fn is_dropped_connection(line: &str) -> bool {
    line.ends_with("_exchange_identification: read: Connection reset by peer")
}

/// Returns whether OpenSSH reports that it has not got through to a host.
pub(crate) fn is_unreached_host(messages: &str) -> bool {
    const WORDS: [&str; 3] = ["Could not resolve", "connect to host", "stdio forwarding failed"];
    WORDS.iter().any(|words| messages.contains(words))
}

/// Returns whether OpenSSH reports that a connection has closed. It does so also after any failure
/// at a jump host, and if PAM refuses the account.
pub(crate) fn is_closed_connection(line: &str) -> bool {
    line.contains("Connection closed by ")
        || line.contains("Connection reset by ")
        || line.contains("_exchange_identification: ")
        || line.contains("ssh_dispatch_run_fatal: ") && line.contains("Broken pipe")
}

/// Returns whether this question of OpenSSH needs no secret. It does not tell an askpass program.
pub(crate) fn asks_yes_or_no(prompt: &str) -> bool {
    let prompt = prompt.trim_end();
    let endings =
        ["(yes/no)?", "(yes/no):", "(yes/no/[fingerprint])?", "'no':", "the fingerprint:"];
    endings.iter().any(|ending| prompt.ends_with(ending))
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

/// Returns whether this is the headline of OpenSSH's warning of an attack.
pub(crate) fn is_changed_host_key(line: &str) -> bool {
    line.contains("REMOTE HOST IDENTIFICATION HAS CHANGED")
}
