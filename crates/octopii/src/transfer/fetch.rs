//! Fetching files and directories from peers that share them.

mod error;
mod list;
mod request;
mod run;
mod watch;

use std::path::PathBuf;

use octopii_transfer::{Digest, Pipe};
use octopii_transport::{Address, ConnectError};
use tokio::io::AsyncWrite;

pub use self::error::FetchError;
pub use self::list::SharedFiles;
pub use self::request::{Fetch, Fetched};
pub use self::watch::{FetchEvent, FetchWatch};
use crate::OctopiiNode;
use crate::sharing::Requested;

impl OctopiiNode {
    /// Fetches a file or directory that a peer [shares](crate::NodeBuilder::share). Set [options](Fetch) if necessary,
    /// then await the result. `path` begins with the name of the shared directory.
    ///
    /// A destination that ends with a slash is a directory for the content, and so is an existing directory for
    /// a file. Otherwise, its last component is the new name. An existing file stays: the new one gets a
    /// number. A directory that was fetched before is updated, and an empty one is used.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::transfer::FetchError> {
    /// let fetched = node.fetch("web1:4700", "logs/today.log", "copies/").await?;
    /// println!("{} SHA-256 {}", fetched.path.display(), fetched.digest);
    /// # Ok(())
    /// # }
    /// ```
    pub fn fetch(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
        destination: impl Into<PathBuf>,
    ) -> Fetch {
        let peers = vec![peer.try_into().map_err(Into::into)];
        Fetch::new(self.clone(), peers, Requested::Path(path.into()), destination.into())
    }

    /// Fetches the file with this SHA-256 from the first peer that shares it. Accepts no other content.
    ///
    /// Asks the peers in order. If one fails or sends other content, the next one continues the partial file.
    /// In a directory, the file is called like its digest.
    pub fn fetch_digest<P>(
        &self,
        digest: Digest,
        peers: impl IntoIterator<Item = P>,
        destination: impl Into<PathBuf>,
    ) -> Fetch
    where
        P: TryInto<Address, Error: Into<ConnectError>>,
    {
        let peers = peers.into_iter().map(|peer| peer.try_into().map_err(Into::into)).collect();
        Fetch::new(self.clone(), peers, Requested::Digest(digest.0), destination.into())
    }

    /// Fetches a shared file into a writer, like [`fetch`](Self::fetch). Nothing is stored on disk.
    ///
    /// The writer gets verified bytes in order, and each byte once, also after a retry. A slow writer slows the
    /// peer down. Only `Ok` shows that the content is complete; the writer is then shut down. See [`Pipe`].
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::transfer::FetchError> {
    /// node.fetch_into("vault:4700", "dumps/shop.sql", tokio::io::stdout()).retries(5).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn fetch_into(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
        writer: impl AsyncWrite + Send + 'static,
    ) -> Fetch {
        self.fetch(peer, path, "").into_pipe(Pipe::new(writer))
    }

    /// Fetches the file with this SHA-256 into a writer, like [`fetch_digest`](Self::fetch_digest) and
    /// [`fetch_into`](Self::fetch_into).
    ///
    /// The digest can be compared only at the end. If a peer sends other content, the fetch fails, but the writer
    /// has received it.
    pub fn fetch_digest_into<P>(
        &self,
        digest: Digest,
        peers: impl IntoIterator<Item = P>,
        writer: impl AsyncWrite + Send + 'static,
    ) -> Fetch
    where
        P: TryInto<Address, Error: Into<ConnectError>>,
    {
        self.fetch_digest(digest, peers, "").into_pipe(Pipe::new(writer))
    }

    /// Lists a directory that a peer shares. For an empty path, lists the shared directories themselves.
    pub async fn list_shared(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
    ) -> Result<SharedFiles, FetchError> {
        SharedFiles::request(self, peer.try_into().map_err(Into::into), path.into()).await
    }
}
