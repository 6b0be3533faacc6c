//! Lets one upload at a time write a given content, because all its uploads share one directory.

use std::collections::BTreeSet;
use std::time::Duration;

use octopii_raft::internal::releases::Content;
use octopii_rpc::{Advice, Code, Status};
use tokio::sync::watch;
use tokio::time::timeout;

/// Time for which an upload waits for an earlier one. Its publisher then asks again, after the
/// pause.
const WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);

/// The name of a release, and the digest of a content.
type UploadKey = (String, [u8; 32]);

#[derive(Debug, Default)]
pub(super) struct RunningUploads(watch::Sender<BTreeSet<UploadKey>>);

/// An upload runs until this is dropped.
pub(super) struct UploadGuard {
    uploads: watch::Sender<BTreeSet<UploadKey>>,
    key: UploadKey,
}

impl RunningUploads {
    /// Waits until no other upload of this content runs. Cancel-safe.
    pub(super) async fn begin(&self, name: &str, content: &Content) -> Result<UploadGuard, Status> {
        let key = (name.to_owned(), content.digest);
        let mut changes = self.0.subscribe();
        let waiting = async {
            // The wait cannot fail, because `self` owns the sender.
            while !self.0.send_if_modified(|running| running.insert(key.clone())) {
                drop(changes.changed().await);
            }
        };
        let busy = |_| {
            Status::new(Code::Unavailable, "another publisher is uploading the same content")
                .with_advice(Advice::After(PAUSE))
        };
        timeout(WAIT, waiting).await.map_err(busy)?;
        Ok(UploadGuard { uploads: self.0.clone(), key })
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.uploads.send_if_modified(|running| running.remove(&self.key));
    }
}
