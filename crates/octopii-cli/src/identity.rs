//! Identities of commands.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use octopii::identity::{ExternalIdentity, Identity, PeerRole, read_identity};
use octopii::network::ConnectError;
use octopii::transfer::display_path;
use octopii::vfs::RealVfs;
use octopii::{Address, Config, DataDirError, IdentitySource, NodeId};

use crate::exit::Failure;
use crate::output::CommandLine;

/// Reads the identity in `file`. Without a file, issues a temporary identity from the authority of
/// the user's local nodes, with `id` or that of a client.
pub(crate) fn load(file: Option<&Path>, id: Option<NodeId>) -> Result<Identity, Failure> {
    // A command can make several clients, but a pipe can be read only once.
    static READ: OnceLock<(PathBuf, Identity)> = OnceLock::new();
    let Some(path) = file else { return issue_temporary(None, id) };
    if let Some((_, identity)) = READ.get().filter(|(read, _)| read == path) {
        return Ok(identity.clone());
    }
    let identity = read(path)?;
    READ.get_or_init(|| (path.to_owned(), identity.clone()));
    Ok(identity)
}

/// Reads a PEM file, or the certificate of a company that a file of settings names.
pub(crate) fn read(path: &Path) -> Result<Identity, Failure> {
    match read_identity(&RealVfs, path) {
        Ok(Some(identity)) => Ok(identity),
        Ok(None) => Err(Failure::failed(format!("{}: no such file", path.display()))),
        Err(DataDirError::WrongFile { .. }) if is_toml(path) => {
            let config = octopii::internal::load_file_alone(path).map_err(Failure::failed)?;
            read_external(config, &display_path(path))
        }
        Err(error) => Err(Failure::failed(error)),
    }
}

/// Returns whether the variables of a node's settings name the certificate of a company.
pub(crate) fn is_in_variables() -> bool {
    std::env::var_os("OCTOPII_EXTERNAL_IDENTITY_CERTIFICATE").is_some_and(|it| !it.is_empty())
}

/// Returns whether the identity of a command without `--identity` comes from those variables.
pub(crate) fn is_from_variables(identity: &Identity) -> bool {
    is_in_variables() && identity.node_id() != client_id()
}

/// Returns where a node finds the identity in `file`, at its start and after a renewal.
pub(crate) fn source(file: &Path) -> Result<IdentitySource, Failure> {
    let is_pem = || !matches!(read_identity(&RealVfs, file), Err(DataDirError::WrongFile { .. }));
    if !is_toml(file) || !file.is_file() || is_pem() {
        return Ok(IdentitySource::File(file.to_owned()));
    }
    let config = octopii::internal::load_file_alone(file).map_err(Failure::failed)?;
    external_files(config, &display_path(file)).map(IdentitySource::External)
}

fn is_toml(file: &Path) -> bool {
    file.extension().is_some_and(|ending| ending == "toml")
}

/// Reads the identity in `file`, or without a file the one that the variables name.
pub(crate) fn read_configured(file: Option<&Path>) -> Result<Identity, Failure> {
    match file {
        Some(file) => read(file),
        None => read_external(Config::load(None).map_err(Failure::failed)?, "the environment"),
    }
}

fn read_external(config: Config, origin: &str) -> Result<Identity, Failure> {
    let files = external_files(config, origin)?;
    octopii::internal::read_external(&RealVfs, &files).map_err(Failure::failed)
}

fn external_files(config: Config, origin: &str) -> Result<ExternalIdentity, Failure> {
    let IdentitySource::External(files) = config.identity else {
        return Err(Failure::failed(format!(
            "{origin} has no table [external_identity]: add it, or name a PEM file with --identity"
        )));
    };
    Ok(files)
}

pub(crate) fn issue_temporary(
    authority_dir: Option<&Path>,
    id: Option<NodeId>,
) -> Result<Identity, Failure> {
    let dir = authority_dir
        .map_or_else(octopii::identity::state_dir, |dir| Ok(dir.to_owned()))
        .map_err(Failure::failed)?;
    let authority = octopii::internal::local_authority(&RealVfs, &dir).map_err(Failure::failed)?;
    authority.issue_as(id.unwrap_or_else(client_id), PeerRole::Operator).map_err(Failure::failed)
}

/// Requires an identity file if any address is on another machine.
pub(crate) fn require(addresses: &[Address], identity: Option<&Path>) -> Result<(), Failure> {
    let remote = addresses.iter().find(|addr| !addr.is_loopback());
    let (Some(addr), None) = (remote, identity) else { return Ok(()) };
    // An identity does not help with a wrong host name, so report that first.
    if let Some(host) = addr.host()
        && let Err(e) = host.to_socket_addrs()
    {
        let host = host.to_owned();
        let reason = e.to_string();
        return Err(Failure::unreachable(ConnectError::UnknownHost { host, reason }));
    }
    Err(Failure::failed(format!(
        "{addr} is on another machine, so this command needs an identity: add --identity FILE, such as \
         octopii-operator.pem from `octopii cluster init`"
    )))
}

/// The ids of commands are far above the usual ids of nodes. They fit into 53 bits, because many
/// readers of JSON round larger numbers.
const GENERATED: NodeId = 1 << 52;

/// Returns an id for a client.
fn client_id() -> NodeId {
    GENERATED | u64::from(std::process::id())
}

/// Returns the id of a receiver, which depends only on its address. A restarted receiver can
/// therefore continue interrupted transfers. These ids never equal those of [`client_id`]. Port 0
/// has none.
pub(crate) fn listener_id(bind: SocketAddr) -> Option<NodeId> {
    let ip = match bind.ip() {
        IpAddr::V4(ip) => ip.to_bits(),
        // IPv6 has only one loopback address, and 1 is not an IPv4 loopback address.
        IpAddr::V6(_) => 1,
    };
    (bind.port() != 0)
        .then_some(GENERATED | (1 << 48) | (u64::from(ip) << 16) | u64::from(bind.port()))
}

/// Returns the id of a node that fetches `content` from a peer to `destination`. It stays the same
/// when the command is repeated, so the peer can continue an interrupted transfer. These ids never
/// equal those above.
pub(crate) fn fetcher_id(peers: &[Address], content: &str, destination: &Path) -> NodeId {
    let mut hasher = DefaultHasher::new();
    (peers.iter().map(Address::to_string).collect::<Vec<_>>(), content).hash(&mut hasher);
    std::path::absolute(destination).unwrap_or_else(|_| destination.to_owned()).hash(&mut hasher);
    GENERATED | (1 << 49) | (hasher.finish() >> 16)
}

/// Checks that `octopii recv` or `share` can listen on the address. Otherwise, the error contains a
/// command that works.
pub(crate) fn check_bind(
    command: &'static str,
    dirs: &[PathBuf],
    bind: SocketAddr,
    identity: Option<&Path>,
) -> Result<(), Failure> {
    let command = dirs.iter().fold(CommandLine::new(command), |command, dir| command.path(dir));
    let command = command.typed(|name| name != "bind").words("--bind");
    if bind.ip().is_loopback() || identity.is_some() {
        return match UdpSocket::bind(bind) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => Err(Failure::failed(format!(
                "{bind} is already in use, perhaps by another `octopii recv`; `{}` selects a free port",
                command.arg(SocketAddr::new(bind.ip(), 0))
            ))),
            // Starting the node reports other errors.
            _ => Ok(()),
        };
    }
    Err(Failure::failed(format!(
        "other machines can reach {bind}, so both sides need an identity: run `octopii cluster init` once, then \
         `octopii cluster issue --id 2 --out receiver.pem`, then `{} --identity receiver.pem`",
        command.arg(bind)
    )))
}
