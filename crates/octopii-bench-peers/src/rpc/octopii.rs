//! Octopii with default options, on its own transport.

use std::time::Duration;

use octopii_bench::Outcome;
use octopii_rpc::Servers;
use octopii_rpc::{Client, ClientOptions, Router, Server, ServerOptions, StreamKind};
use octopii_transport::Transport;
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, Profile};
use tokio::runtime::Handle;

use crate::Peer;
use crate::{Load, Sample};

pub(crate) async fn echo(load: Load, server: Handle, peer: Peer) -> Outcome<Sample> {
    let authority = ClusterAuthority::generate()?;
    let bind = |node, handle| -> Outcome<Endpoint> {
        let options = EndpointOptions {
            profile: load.ethernet.then_some(Profile::Lan),
            ..EndpointOptions::default()
        };
        Ok(Endpoint::bind(&Executor::new(handle), &authority.issue(node)?, options)?)
    };
    let (a, b) = (bind(1, Handle::current())?, bind(2, server)?);
    let mut router = Router::new();
    router.register_raw("echo", |_, body| async move { Ok(body) });
    let _server = Server::spawn(&b, StreamKind::Rpc, router, ServerOptions::default())?;
    let options =
        ClientOptions { lanes: !matches!(peer, Peer::OctopiiStreams), ..ClientOptions::default() };
    if matches!(peer, Peer::OctopiiTcp) {
        b.listen_on_tcp()?;
        a.set_transport(Transport::Tcp);
    }
    let to = match peer {
        Peer::OctopiiBalanced => Servers::new([b.local_addr()]),
        _ => b.local_addr().into(),
    };
    let body = load.body();
    load.drive(Client::with_options(&a, StreamKind::Rpc, options), move |client| {
        let body = body.clone();
        let to = to.clone();
        async move { Ok(client.call_raw(to, "echo", body, Duration::from_secs(10)).await.map(|_| ())?) }
    })
    .await
}
