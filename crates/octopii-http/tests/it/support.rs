//! Nodes with HTTP ports, and a client.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use octopii::identity::{HttpToken, HttpTokenRequest, PeerRole};
use octopii::internal::local_authority;
use octopii::testing::{Configs, configs};
use octopii::{
    Client, Config, HttpSettings, IdentitySource, NodeBuilder, OctopiiNode, OctopiiRuntime,
};
use octopii_http::HttpServer;
use octopii_testkit::{DEADLINE, eventually};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// A timeout that no test reaches.
const NEVER: Duration = Duration::from_secs(3600);

pub(crate) fn settings() -> HttpSettings {
    let mut settings = HttpSettings::default();
    settings.bind = Some(([127, 0, 0, 1], 0).into());
    settings
}

pub(crate) struct Cluster {
    pub(crate) servers: Vec<HttpServer>,
    pub(crate) nodes: Vec<OctopiiNode>,
    pub(crate) runtime: OctopiiRuntime,
    pub(crate) configs: Configs,
}

impl Cluster {
    pub(crate) async fn start(count: usize) -> Self {
        Self::with(count, |builder| builder).await
    }

    pub(crate) async fn with(count: usize, configure: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        Self::configured(count, |_| {}, configure).await
    }

    pub(crate) async fn configured(
        count: usize,
        adjust: impl Fn(&mut Config),
        configure: impl Fn(NodeBuilder) -> NodeBuilder,
    ) -> Self {
        let (runtime, configs, mut nodes, mut servers) =
            (OctopiiRuntime::new(1), configs(count), Vec::new(), Vec::new());
        for config in configs.iter() {
            let mut config = config.clone();
            config.raft.request_timeout = DEADLINE;
            // The first leader stays, however long a busy machine delays its heartbeats.
            config.raft.election_timeout_min = NEVER / 2;
            config.raft.election_timeout_max = NEVER;
            adjust(&mut config);
            config.transfer.min_free_space = 0;
            let node = configure(OctopiiNode::builder(config)).start(&runtime).await.unwrap();
            servers.push(HttpServer::start(&node, &settings()).await.unwrap());
            nodes.push(node);
        }
        for node in &nodes {
            node.wait_for_leader(DEADLINE).await.unwrap();
        }
        Self { servers, nodes, runtime, configs }
    }

    /// Returns a client of the first node, with a new token.
    pub(crate) async fn user_with(&self, limit: impl FnOnce(&mut HttpTokenRequest)) -> User {
        let mut request = HttpTokenRequest::default();
        limit(&mut request);
        // On a busy machine, a member can miss the question for its version.
        let create = async || self.nodes[0].create_http_token(&request).await;
        let (secret, token) = eventually("a token", create).await;
        User { addr: self.servers[0].local_addr(), secret, token }
    }

    pub(crate) async fn user(&self) -> User {
        self.user_with(|_| {}).await
    }

    /// Returns a client with a certificate.
    pub(crate) fn client(&self, role: PeerRole) -> Client {
        let IdentitySource::LocalAuthority(dir) = &self.configs[0].identity else { unreachable!() };
        let identity = local_authority(&octopii::vfs::RealVfs, dir)
            .unwrap()
            .issue_as(100 + role as u64, role)
            .unwrap();
        Client::new(&self.runtime, &identity, [self.nodes[0].local_addr()], DEADLINE).unwrap()
    }
}

#[derive(Clone)]
pub(crate) struct User {
    pub(crate) addr: SocketAddr,
    pub(crate) secret: String,
    pub(crate) token: HttpToken,
}

impl User {
    pub(crate) fn at(&self, server: &HttpServer) -> Self {
        Self { addr: server.local_addr(), ..self.clone() }
    }

    /// Sends a request such as `GET /v1/kv/a`, and returns as soon as its head has arrived.
    pub(crate) async fn open(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Response<Incoming> {
        let stream = TokioIo::new(TcpStream::connect(self.addr).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let (method, uri) = line.split_once(' ').unwrap();
        let mut request =
            Request::builder().method(method).uri(uri).body(Full::new(body.into())).unwrap();
        let (host, bearer) = (self.addr.to_string(), format!("Bearer {}", self.secret));
        for (name, value) in [("host", &*host), ("authorization", &*bearer)].iter().chain(headers) {
            request
                .headers_mut()
                .insert(name.parse::<hyper::header::HeaderName>().unwrap(), value.parse().unwrap());
        }
        timeout(DEADLINE, sender.send_request(request)).await.unwrap().unwrap()
    }

    pub(crate) async fn send(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Answer {
        let (head, body) = self.open(line, headers, body).await.into_parts();
        let body = timeout(DEADLINE, body.collect()).await.unwrap().unwrap().to_bytes();
        Answer { line: line.to_owned(), status: head.status.as_u16(), headers: head.headers, body }
    }

    pub(crate) async fn ask(&self, line: &str, body: impl ToString) -> Answer {
        self.send(line, &[], body.to_string()).await
    }

    pub(crate) async fn lease(&self) -> String {
        text(&self.ask("POST /v1/leases", r#"{"ttl_ms": 600000}"#).await.ok()["id"])
    }

    pub(crate) async fn events(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: &'static str,
    ) -> Events {
        let response = self.open(line, headers, body).await;
        assert_eq!(
            response.headers()["content-type"],
            "text/event-stream",
            "{line}: {}",
            response.status()
        );
        Events { body: response.into_body(), unread: String::new() }
    }
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string")).to_owned()
}

#[derive(Debug)]
pub(crate) struct Answer {
    line: String,
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Answer {
    #[track_caller]
    pub(crate) fn ok(&self) -> Value {
        assert!(self.status / 100 == 2, "{self:?}");
        serde_json::from_slice(&self.body).unwrap()
    }

    #[track_caller]
    pub(crate) fn fails(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{}: {:?}", self.line, self.body);
        assert_eq!(serde_json::from_slice::<Value>(&self.body).unwrap()["code"], code, "{self:?}");
    }

    #[track_caller]
    pub(crate) fn is_denied(&self) {
        self.fails(403, "permission_denied");
    }
}

pub(crate) struct Events {
    body: Incoming,
    unread: String,
}

impl Events {
    /// Returns the lines of the next event or comment.
    async fn next_block(&mut self, end: Instant) -> Option<String> {
        loop {
            if let Some(len) = self.unread.find("\n\n") {
                return Some(self.unread.drain(..len + 2).collect());
            }
            let frame = tokio::time::timeout_at(end, self.body.frame()).await.unwrap()?.unwrap();
            self.unread.push_str(str::from_utf8(frame.data_ref().unwrap()).unwrap());
        }
    }

    /// Returns the id of the next event or comment.
    pub(crate) async fn next_id(&mut self) -> u64 {
        let block = self.next_block(Instant::now() + DEADLINE).await.unwrap();
        block.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().parse().unwrap()
    }

    /// Returns name, id and data of the next event.
    pub(crate) async fn next(&mut self) -> Option<(String, Option<String>, Value)> {
        let end = Instant::now() + DEADLINE;
        loop {
            let event = self.next_block(end).await?;
            let field =
                |name| event.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
            if let Some(name) = field("event: ") {
                return Some((
                    name,
                    field("id: "),
                    serde_json::from_str(&field("data: ").unwrap()).unwrap(),
                ));
            }
        }
    }

    pub(crate) async fn expect(&mut self, name: &str) -> Value {
        let (found, _, data) = self.next().await.unwrap();
        assert_eq!(found, name, "{data}");
        data
    }
}
