//! The standard output of ssh.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::process::ChildStdout;

/// One descriptor for two readers: the session, and after it the wait for the end of ssh.
#[derive(Clone)]
pub(super) struct SharedOutput(Arc<Mutex<ChildStdout>>);

impl SharedOutput {
    pub(super) fn new(stdout: ChildStdout) -> Self {
        Self(Arc::new(Mutex::new(stdout)))
    }
}

impl AsyncRead for SharedOutput {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}
