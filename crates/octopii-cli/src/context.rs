//! What a command runs with, and what it has opened.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii::identity::Identity;
use octopii::internal::{client_bind_address, transfer_options};
use octopii::network::EndpointSettings;
use octopii::release::Releases;
use octopii::rpc::Advice;
use octopii::transfer::{TransferOptions, display_path};
use octopii::{
    Address, Client, Code, Config, HttpSettings, IdentitySource, NodeBuilder, NodeId, OctopiiNode,
    OctopiiRuntime,
};
use octopii_http::internal::HttpPort;
use octopii_http::{HttpError, HttpServer};
use octopii_ssh::internal::MustFinish;
use octopii_ssh::internal::paths::LinkPolicy;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::exit::Failure;
use crate::output::{Output, WithFileName};
use crate::process::systemd;
use crate::{identity, revocations, setting_names};

/// Part of the line that a node prints when it has opened its port. `up` waits for it.
pub(crate) const PORT_ANNOUNCEMENT: &str = " listens on ";

/// Start of the line with the URL of the HTTP port. `up` reads it.
pub(crate) const HTTP_ANNOUNCEMENT: &str = "HTTP on ";

/// Time in which a node on loopback completes a handshake, even if it is still starting.
const HANDSHAKE: Duration = Duration::from_secs(5);

/// Owns the nodes, clients and HTTP port of a command. `main` closes them, so a command can return
/// at any point.
pub(crate) struct CommandContext {
    pub(crate) runtime: OctopiiRuntime,
    pub(crate) output: Output,
    /// For the clients and the temporary nodes.
    pub(crate) endpoint: EndpointSettings,
    /// The symbolic links that the temporary nodes follow.
    pub(crate) links: LinkPolicy,
    pub(crate) http: Option<HttpServer>,
    /// The HTTP port while the node starts.
    early_port: Option<Result<HttpPort, HttpError>>,
    pub(crate) nodes: Vec<OctopiiNode>,
    clients: Vec<Client>,
    /// Data directories, which are removed after the nodes have stopped.
    pub(crate) dirs: Vec<TempDir>,
}

impl CommandContext {
    pub(crate) fn new(runtime: OctopiiRuntime, output: Output) -> Self {
        Self {
            runtime,
            output,
            endpoint: EndpointSettings::default(),
            links: LinkPolicy::Checked,
            http: None,
            early_port: None,
            nodes: Vec::new(),
            clients: Vec::new(),
            dirs: Vec::new(),
        }
    }

    /// Returns a client of `nodes`, with the identity in `file` or in the variables, or with a
    /// temporary one.
    pub(crate) fn client(
        &mut self,
        nodes: &[Address],
        file: Option<&Path>,
        timeout: Duration,
    ) -> Result<Client, Failure> {
        let own = self.identity_for(nodes, file, None)?;
        let client =
            Client::with_config(&self.runtime, &own, nodes, timeout, &self.client_config())
                .map_err(Failure::failed)?;
        self.clients.push(client.clone());
        Ok(client)
    }

    /// Returns the identity for calling `nodes`. A temporary one has the `id` or that of a client.
    fn identity_for(
        &self,
        nodes: &[Address],
        file: Option<&Path>,
        id: Option<NodeId>,
    ) -> Result<Identity, Failure> {
        if file.is_none() && identity::is_in_variables() && !self.are_local(nodes)? {
            return identity::read_configured(None);
        }
        identity::require(nodes, file)?;
        identity::load(file, id)
    }

    /// Returns whether `nodes` belong to the user's local authority, as those of `octopii up`
    /// do. A company's node can listen on loopback too, so only a handshake can tell.
    fn are_local(&self, nodes: &[Address]) -> Result<bool, Failure> {
        let has_authority = octopii::identity::state_dir().is_ok_and(|dir| dir.is_dir());
        if !has_authority || !nodes.iter().all(Address::is_loopback) {
            return Ok(false);
        }
        let own = identity::load(None, None)?;
        let client =
            Client::with_config(&self.runtime, &own, nodes, HANDSHAKE, &self.client_config())
                .map_err(Failure::failed)?;
        Ok(self.runtime.block_on(async {
            let mut answers: FuturesUnordered<_> =
                nodes.iter().map(|it| client.status_of(it)).collect();
            let is_local = loop {
                match answers.next().await {
                    Some(Ok(_)) => break true,
                    Some(Err(status)) if status.advice == Advice::Never => break false,
                    // Only a node that has accepted the certificate can answer with another code.
                    Some(Err(status)) if status.code != Code::Unavailable => break true,
                    Some(Err(_)) => {}
                    None => break false,
                }
            };
            drop(answers);
            client.close().await;
            is_local
        }))
    }

    /// Prepares a node that only dials `peers`, with an identity as for a [`client`](Self::client).
    /// A temporary one has the `id`.
    pub(crate) fn temporary_node(
        &mut self,
        peers: &[Address],
        file: Option<&Path>,
        id: Option<NodeId>,
    ) -> Result<NodeBuilder, Failure> {
        let own = self.identity_for(peers, file, id)?;
        let builder = self.node_builder(client_bind_address(peers), own, None, 0)?;
        Ok(builder.revocations(Vec::new(), None))
    }

    /// Prepares a node like [`temporary_node`](Self::temporary_node), for peers that dial it. It
    /// remembers revocations, and takes a renewed certificate from its `file`.
    pub(crate) fn listening_node(
        &mut self,
        bind: SocketAddr,
        file: Option<&Path>,
        min_free_space: u64,
    ) -> Result<NodeBuilder, Failure> {
        let own = identity::load(file, identity::listener_id(bind))?;
        // A pipe can be read only once.
        let source = file.filter(|file| file.is_file()).map(identity::source).transpose()?;
        revocations::remember(self.node_builder(bind, own.clone(), source, min_free_space)?, &own)
    }

    fn node_builder(
        &mut self,
        bind: SocketAddr,
        own: Identity,
        source: Option<IdentitySource>,
        min_free_space: u64,
    ) -> Result<NodeBuilder, Failure> {
        let dir = tempfile::tempdir()
            .map_err(|e| Failure::failed(format!("cannot make a temporary directory: {e}")))?;
        let config = Config {
            bind,
            identity: source.unwrap_or(IdentitySource::Identity(own)),
            consensus: false,
            transfer: TransferOptions { min_free_space, ..transfer_options() },
            endpoint: self.endpoint.clone(),
            ..Config::new(dir.path())
        };
        self.dirs.push(dir);
        Ok(OctopiiNode::builder(config).vfs(self.links.vfs()).temporary_data_dir().defer_sweeps())
    }

    fn client_config(&self) -> Config {
        Config { endpoint: self.endpoint.clone(), ..Config::default() }
    }

    pub(crate) async fn start(&mut self, builder: NodeBuilder) -> Result<OctopiiNode, Failure> {
        let node = builder.start(&self.runtime).await.map_err(Failure::failed)?;
        self.nodes.push(node.clone());
        Ok(node)
    }

    /// Opens the HTTP port before the node starts, so that liveness probes get an answer.
    pub(crate) async fn open_port_early(&mut self, http: &HttpSettings) {
        // Only `announce` reports an error. One of the node says more, such as that it runs already.
        self.early_port = Some(HttpPort::open(http).await);
    }

    /// Opens the HTTP port if `http` has an address. Then prints that the node listens, and the
    /// URL, and tells a service manager.
    pub(crate) async fn announce(
        &mut self,
        node: &OctopiiNode,
        http: &HttpSettings,
        line: &dyn Display,
        event: &Value,
    ) -> Result<(), Failure> {
        if http.bind.is_some() {
            // A slow disk must not cost the node its graceful shutdown.
            let _starting = MustFinish::begin();
            let started = match self.early_port.take() {
                Some(Ok(port)) => HttpServer::start_on(port, node, http).await,
                // The port may be free by now.
                Some(Err(HttpError::Listen { .. })) | None => HttpServer::start(node, http).await,
                Some(Err(error)) => Err(error),
            };
            self.http = Some(started.map_err(|e| setting_names::of_http(&e, http))?);
        }
        systemd::ready();
        self.output.result(line, event);
        let Some(server) = &self.http else { return Ok(()) };
        let mut line = format!("{HTTP_ANNOUNCEMENT}{}", server.url());
        let mut event = json!({ "event": "http", "url": server.url() });
        // The output can be a log, so it names only the file of a token.
        if let Some(file) = server.token_file() {
            line = format!("{line} with the token in {}", display_path(file));
            event = event.with_name("token_file", file);
        }
        self.output.result(line, &event);
        Ok(())
    }

    /// Closes everything that is open.
    pub(crate) async fn close(&mut self) {
        let _closing = MustFinish::begin();
        if let Some(server) = self.http.take() {
            server.shutdown().await;
        }
        // The node of a ticket starts last, and must not accept new files while a local node
        // drains.
        for node in self.nodes.drain(..).rev() {
            node.shutdown().await;
        }
        for client in self.clients.drain(..) {
            client.close().await;
        }
        self.dirs.clear();
    }
}

pub(crate) fn releases(client: &Client, links: LinkPolicy) -> Releases {
    client.releases_on(links.vfs(), transfer_options())
}
