//! Parsers of argument values. Their errors show the expected form.

use std::ffi::OsStr;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::time::Duration;

use octopii::release::Batch;
use octopii::transfer::Digest;
use octopii::{Address, NodeId};
use octopii_ssh::internal::HostPath;

pub(super) fn member(text: &str) -> Result<(NodeId, Address), String> {
    let (id, addr) = text.split_once('=').ok_or("it should look like 1=127.0.0.1:4701")?;
    let id = id.trim().parse().map_err(|_| format!("{id:?} is not a node id (a number)"))?;
    Ok((id, peer(addr.trim())?))
}

pub(super) fn batch(text: &str) -> Result<Batch, String> {
    let batch = match text.strip_suffix('%') {
        Some(share) => share.parse().map_or(Batch::Percent(0), Batch::Percent),
        None => text.parse().map_or(Batch::Count(0), Batch::Count),
    };
    batch.check().map(|()| batch)
}

pub(super) fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not an IP address and a port, such as 127.0.0.1:4701"))
}

pub(super) fn peer(text: &str) -> Result<Address, String> {
    text.parse().map_err(|e: octopii::network::NotAnAddress| e.to_string())
}

/// Parses a list of addresses, with commas or spaces between them.
pub(super) fn peers(text: &str) -> Result<Vec<Address>, String> {
    let peers: Vec<_> = octopii::internal::parse_list(text)
        .flat_map(str::split_whitespace)
        .map(peer)
        .collect::<Result<_, _>>()?;
    if peers.is_empty() { Err("name a node, such as 127.0.0.1:4701".to_owned()) } else { Ok(peers) }
}

/// Splits `HOST[:PORT]`. The port is 0 if it is missing.
pub(super) fn advertised(text: &str) -> Result<(String, u16), String> {
    let text = text.trim();
    let bare = |host: &str| host.trim_matches(['[', ']']).to_owned();
    match (peer(text), text.rsplit_once(':')) {
        (Ok(address), Some((host, _))) => Ok((bare(host), address.port())),
        _ if bare(text).parse::<IpAddr>().is_ok() || peer(&format!("{text}:1")).is_ok() => {
            Ok((bare(text), 0))
        }
        _ => Err("it should look like 203.0.113.7 or home.example.com:4710".to_owned()),
    }
}

pub(super) fn rate(text: &str) -> Result<NonZeroU64, String> {
    let rate = octopii::parse_size(text).and_then(NonZeroU64::new);
    rate.ok_or_else(|| {
        "it should be bytes per second, such as 100000, 500k, 10MB or 1.5G".to_owned()
    })
}

/// Accepts the name of a file or directory, without a path.
pub(super) fn name<T: AsRef<OsStr>>(text: T) -> Result<T, String> {
    match std::path::Path::new(&text).file_name() == Some(text.as_ref()) {
        true => Ok(text),
        false => Err("it should be a name without a slash, such as `app`".to_owned()),
    }
}

/// Accepts `[user@]host`, with or without a colon.
pub(super) fn login(text: &str) -> Result<HostPath, String> {
    let typed = format!("{}:", text.strip_suffix(':').unwrap_or(text));
    if text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) {
        return Err("this option takes no port: give the host a `Port` in ~/.ssh/config".into());
    }
    match HostPath::parse(typed.as_ref())? {
        Some(host) if host.path.as_os_str().is_empty() => Ok(host),
        Some(_) => {
            Err("name only the host, and pass the paths as separate arguments, as in --from gpu1 \
                /data"
                .into())
        }
        None => Err("it should be a host that ssh reaches, such as gpu1 or deploy@gpu1".into()),
    }
}

/// Accepts a pattern for files to leave out. In a `.gitignore` file, the others are comments.
pub(super) fn pattern(text: &str) -> Result<String, String> {
    match text.starts_with('#') {
        true => Err("write \\# for a name that begins with #".to_owned()),
        false => Ok(text.to_owned()),
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    octopii::parse_duration(text)
        .ok_or_else(|| "it should look like 250ms, 5s, 2m, 1h30m or 1d".to_owned())
}

/// Parses the time limit of a request. Every call has a deadline, so 0 stands for the latest one.
pub(super) fn timeout(text: &str) -> Result<Duration, String> {
    duration(text)
        .map(|limit| if limit.is_zero() { Duration::from_millis(u32::MAX.into()) } else { limit })
}

pub(super) fn digest(text: &str) -> Result<Digest, String> {
    text.parse()
        .map_err(|_| "it should have 64 hexadecimal digits, as `sha256sum` prints them".to_owned())
}
