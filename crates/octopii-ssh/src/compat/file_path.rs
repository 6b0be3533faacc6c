//! Keeps a host of version 0.1.1 from creating a directory at the full path of a file.

use crate::error::{Error, ErrorKind};
use crate::login::{Login, LoginManager};
use crate::node::tunnel::Tunnel;
use crate::paths::address::HostPath;
use crate::protocol::capabilities::HostCapabilities;
use crate::protocol::message::{Request, Task};

const NO_FULL_PATH: &str = "Octopii 0.1.1 accepts only a directory as the destination (no full \
    path to a file): name the file's directory, or upgrade Octopii on the host";

impl LoginManager {
    /// Starts the remote side for a `request` whose path may be that of the file itself.
    ///
    /// The version of the host is not known yet, so the host is first asked to share the path. In
    /// version 0.1.1, that fails if the path is absent. Later versions take the task from
    /// [`Request::file`] instead.
    pub(crate) async fn start_for_file_path(
        &self,
        host: &HostPath,
        request: &Request,
        tunnel: &mut Tunnel,
    ) -> Result<Login, Error> {
        let sharing = Request { task: Task::plain_share(), ..request.clone() };
        let login = match self.request(host, sharing, tunnel).await {
            Err(error) if error.kind() == ErrorKind::MissingPath => {
                return Err(Error::failed(format!("{error}; {NO_FULL_PATH}")));
            }
            login => login?,
        };
        if HostCapabilities::new(&login.started).accepts_file_path {
            return Ok(login);
        }

        drop(login.channel);
        if let Some(process) = login.process {
            process.end().await;
        }
        self.request(host, request.clone(), tunnel).await
    }
}
