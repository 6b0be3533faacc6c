//! The ssh that OpenSSH starts for a jump host. It gets none of the options of a login, except the
//! file of settings, so it would use a shared connection that the login must avoid.

/// Returns the program and the arguments that name a `jump_host`, as in `ProxyJump`. `line` is the
/// user's command. Returns `None` if only a shell could expand that.
pub(super) fn words(line: &str, jump_host: &str) -> Option<Vec<String>> {
    let typed = shlex::split(line).filter(|_| !line.contains(['$', '~', '`']))?;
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

/// Returns a `ProxyCommand` that passes the `jump_hosts`, with a new connection to each.
pub(super) fn unshared_proxy(line: &str, jump_hosts: &str) -> Option<String> {
    let (earlier, last) = jump_hosts.rsplit_once(',').unwrap_or(("", jump_hosts));
    let mut words = words(line, last)?;
    words.insert(1, "-Snone".to_owned());
    if !earlier.is_empty() {
        words.insert(1, format!("-oProxyCommand={}", unshared_proxy(line, earlier)?));
    }
    let command = shlex::try_join(words.iter().map(String::as_str)).ok()?;
    Some(format!("{} -W '[%h]:%p'", command.replace('%', "%%")))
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
        let proxy = unshared_proxy("ssh", "first,second").unwrap();
        let inner = "-oProxyCommand=ssh -Snone first -W '[%%h]:%%p'";
        assert_eq!(
            shlex::split(&proxy).unwrap(),
            ["ssh", inner, "-Snone", "second", "-W", "[%h]:%p"]
        );
    }
}
