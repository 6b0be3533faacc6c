//! Octopii with default options, on its own transport.

use std::time::Duration;

use bytes::Bytes;
use octopii_bench::Outcome;
use octopii_rpc::{Client, ClientOptions, Router, Server, ServerOptions, StreamKind};
use octopii_rpc::{Context, Servers, Status};
use octopii_transport::Transport;
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, Profile};
use tokio::runtime::Handle;

use crate::Peer;
use crate::{Load, Sample};

const TIMEOUT: Duration = Duration::from_secs(10);

octopii_rpc::service! {
    mod typed = "typed" {
        fn echo(body: Bytes) -> Bytes;
    }
}

impl typed::Service for () {
    async fn echo(&self, _: Context, body: Bytes) -> Result<Bytes, Status> {
        Ok(body)
    }
}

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
    typed::register(&mut router, ());
    router.with_reflection();
    let _server = Server::spawn(&b, StreamKind::Rpc, router, ServerOptions::default())?;
    let options =
        ClientOptions { lanes: !matches!(peer, Peer::OctopiiStreams), ..ClientOptions::default() };
    if matches!(peer, Peer::OctopiiTcp | Peer::OctopiiTypedTcp) {
        b.listen_on_tcp()?;
        a.set_transport(Transport::Tcp);
    }
    let to = match peer {
        Peer::OctopiiBalanced => Servers::new([b.local_addr()]),
        _ => b.local_addr().into(),
    };
    let body = load.body();
    let client = Client::with_options(&a, StreamKind::Rpc, options);
    if matches!(peer, Peer::OctopiiTyped | Peer::OctopiiTypedTcp) {
        let call = move |client: typed::Client| {
            let body = body.clone();
            async move { Ok(client.echo(body).await.map(|_| ())?) }
        };
        return load.drive(typed::Client::new(&client, to, TIMEOUT), call).await;
    }
    load.drive(client, move |client| {
        let body = body.clone();
        let to = to.clone();
        async move { Ok(client.call_raw(to, "echo", body, TIMEOUT).await.map(|_| ())?) }
    })
    .await
}
