//! Tells a service manager about the state of this process, as `sd_notify` does.
//!
//! The crate `sd-notify` has no timeout, and cannot reach an abstract socket.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// A manager that does not read must not stop the service.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports that the service listens. It need not have a quorum, because the other members may start
/// only afterwards.
pub(crate) fn ready() {
    notify("READY=1");
}

/// Reports that the service has begun to shut down.
pub(crate) fn stopping() {
    notify("STOPPING=1");
}

fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    if let Err(e) = send(&name, state) {
        tracing::warn!("cannot notify the service manager at {}: {e}", name.display());
    }
}

fn send(name: &OsStr, state: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(state.as_bytes(), &address(name)?).map(drop)
}

fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}
