//! Lists of shared files.

use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_macros::compile_once;
use octopii_rpc::Responses;
use octopii_transport::{Address, ConnectError};

use super::caller::FetchingNode;
use super::error::FetchError;
use super::message::{LIST, SharedFile};

/// Time limit for a whole list.
const LONGEST: Duration = Duration::from_secs(600);

/// Files and directories that a peer shares. They arrive page by page, as fast as they are read.
#[derive(Debug)]
pub struct SharedFiles {
    peer: std::net::SocketAddr,
    pages: Responses<Vec<SharedFile>>,
    page: std::vec::IntoIter<SharedFile>,
}

impl SharedFiles {
    pub(crate) fn request(
        node: FetchingNode,
        address: Result<Address, ConnectError>,
        path: String,
    ) -> BoxFuture<'static, Result<Self, FetchError>> {
        Box::pin(async move {
            let (peer, _) = node.connect(&address?).await?;
            let pages = node.rpc.server_stream(peer, LIST, &path, LONGEST).await;
            let pages = pages.map_err(|status| FetchError::of_call(peer, status))?;
            Ok(Self { peer, pages, page: Vec::new().into_iter() })
        })
    }

    /// Returns the next entry, sorted by name, or `None` at the end. The first call reports whether
    /// the path exists. Cancel-safe.
    #[compile_once]
    pub async fn next(&mut self) -> Option<Result<SharedFile, FetchError>> {
        loop {
            if let Some(file) = self.page.next() {
                return Some(Ok(file));
            }
            match self.pages.next().await? {
                Ok(page) => self.page = page.into_iter(),
                Err(status) => return Some(Err(FetchError::of_call(self.peer, status))),
            }
        }
    }
}
