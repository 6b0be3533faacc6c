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
    const WORDS: [&str; 4] = [
        "Could not resolve",
        "connect to host",
        "stdio forwarding failed",
        "Stdio forwarding request failed",
    ];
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

/// Returns whether a question of OpenSSH names its host or its key. Before 8.5, those of PAM do not.
pub(crate) fn names_its_subject(prompt: &str) -> bool {
    prompt.contains('@') || prompt.starts_with("Enter passphrase") || asks_yes_or_no(prompt)
}

/// Returns whether a program has taken a whole line for the name of a program. Not all such
/// programs exit as a shell does.
pub(crate) fn is_not_started(messages: &str) -> bool {
    const WORDS: [&str; 3] = ["executable file", "no such file or directory", "name too long"];
    let messages = messages.to_lowercase();
    WORDS.iter().any(|words| messages.contains(words))
}

/// Returns whether OpenSSH names the cause with which it ends.
pub(crate) fn is_failure(line: &str) -> bool {
    const STARTS: [&str; 10] = [
        "ssh: ",
        "Host key verification failed",
        "Unable to negotiate",
        "Bad owner or permissions",
        "Received disconnect from",
        "Disconnected from",
        "Timeout, server",
        "Connection timed out during",
        "stdio forwarding failed",
        "client_loop: ",
    ];
    STARTS.iter().any(|start| line.starts_with(start))
        || line.contains("Permission denied (")
        || is_closed_connection(line)
        || is_killed(line)
}

/// Returns whether OpenSSH has failed before a server could judge the user, as during a reboot.
pub(crate) fn is_outage(messages: &str, is_direct: bool) -> bool {
    const WORDS: [&str; 3] = ["timed out", "System is booting up", "System is going down"];
    // That line also follows every failure at a jump host.
    let is_cut_off = is_direct && messages.contains("_exchange_identification: ");
    let is_stated = is_unreached_host(messages) || WORDS.iter().any(|it| messages.contains(it));
    (is_stated || is_cut_off) && !is_refused_login(messages)
}

/// Returns whether OpenSSH reports a timeout, but not that a host is out of reach.
pub(crate) fn is_bare_timeout(messages: &str) -> bool {
    messages.contains("timed out") && !is_unreached_host(messages)
}

/// Returns whether an old OpenSSH reports a signal. A newer one dies of it.
pub(crate) fn is_killed(line: &str) -> bool {
    line.contains("Killed by signal")
}

/// Returns whether a line explains no failure: that of `ssh -v`, or a notice of a login that goes on.
pub(crate) fn is_remark(line: &str) -> bool {
    const STARTS: [&str; 5] =
        ["debug1:", "debug2:", "debug3:", "Warning: Permanently added", "** "];
    STARTS.iter().any(|start| line.starts_with(start))
}

/// Returns whether OpenSSH only reports that its input is no terminal.
pub(crate) fn is_missing_terminal(line: &str) -> bool {
    line.starts_with("Pseudo-terminal will not be allocated")
}

/// Returns whether this is the headline of OpenSSH's warning of an attack.
pub(crate) fn is_changed_host_key(line: &str) -> bool {
    line.contains("REMOTE HOST IDENTIFICATION HAS CHANGED")
}
