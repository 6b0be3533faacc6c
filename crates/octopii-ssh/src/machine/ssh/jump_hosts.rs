//! The ssh that OpenSSH starts for a jump host. It gets none of the options of a login, except the
//! file of settings, so it would use a shared connection that the login must avoid.

/// Returns the program and the arguments that name a `jump_host`, as in `ProxyJump`. `line` is the
/// user's command. Returns `None` if `line` contains `~`, `$`, `%` or a backtick, because only a
/// shell or ssh could expand these characters.
pub(super) fn words(line: &str, jump_host: &str) -> Option<Vec<String>> {
    let typed = shlex::split(line).filter(|_| !line.contains(['$', '~', '`', '%']))?;
    let mut words = vec![typed.first()?.clone()];
    if let Some(at) = typed.iter().position(|word| word.starts_with("-F")) {
        let len = if typed[at] == "-F" { 2 } else { 1 };
        words.extend_from_slice(typed.get(at..at + len)?);
    }

    let mut host = jump_host.trim_start_matches("ssh://");
    if let Some((user, rest)) = host.rsplit_once('@') {
        words.push(format!("-l{user}"));
        host = rest;
    }
    if let Some((rest, port)) = host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
        words.push(format!("-p{port}"));
        host = rest;
    }
    words.push(host.trim_matches(['[', ']']).to_owned());
    Some(words)
}

/// Returns a `ProxyCommand` that passes the `jump_hosts`, with a new connection to each, and with
/// these further `options`.
///
/// After `None`, a reconnect uses the shared connection of the jump host. If that connection is
/// dead, it delays each attempt.
pub(super) fn unshared_proxy(line: &str, jump_hosts: &str, options: &[&str]) -> Option<String> {
    let mut proxy = None;
    let hops: Vec<_> = jump_hosts.split(',').collect();
    for (index, hop) in hops.iter().enumerate() {
        let mut words = words(line, hop)?;
        let own = ["-Snone"].iter().chain(options).map(|option| (*option).to_owned());
        words.splice(1..1, own.chain(proxy.map(|earlier| format!("-oProxyCommand={earlier}"))));
        let command = shlex::try_join(words.iter().map(String::as_str)).ok()?;

        // Each later ssh turns `%%` into `%`, until the next hop inserts its own address.
        let percent = "%".repeat(2_usize.pow((hops.len() - 1 - index).min(10) as u32));
        proxy = Some(format!("{command} -W '[{percent}h]:{percent}p'"));
    }
    proxy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_host_gets_only_the_file_of_settings() {
        for (jump_host, expected) in [
            ("gate", &["gate"][..]),
            ("ann@corp.example@gate:2200", &["-lann@corp.example", "-p2200", "gate"]),
            ("ssh://a+b@[::1]:22", &["-la+b", "-p22", "::1"]),
            ("[::1]", &["::1"]),
        ] {
            let words = words("ssh -p 2222 -F 'my config' -l bob", jump_host).unwrap();
            assert_eq!(words, [&["ssh", "-F", "my config"], expected].concat());
        }
        assert_eq!(words("ssh -F ~/config", "gate"), None);
    }

    #[test]
    fn each_hop_expands_its_own_address() {
        let proxy = unshared_proxy("ssh", "first,%r@second", &[]).unwrap();
        let inner = "-oProxyCommand=ssh -Snone first -W '[%%h]:%%p'";
        let words = ["ssh", "-Snone", inner, "-l%r", "second", "-W", "[%h]:%p"];
        assert_eq!(shlex::split(&proxy).unwrap(), words);
    }
}
