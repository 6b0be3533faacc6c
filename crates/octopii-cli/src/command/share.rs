//! `octopii share`.

use octopii::transfer::{FailureCode, INBOX, Offer, Refusal, SharedPath};
use octopii::{HttpSettings, NodeBuilder, OctopiiRuntime};
use serde_json::json;

use crate::args::Share;
use crate::exit::Failure;
use crate::http::HttpPort;
use crate::identity::{check_bind, start_temporary_node};
use crate::output::{CommandLine, Output};
use crate::process::signals::stop_signal;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Share) -> Result<(), Failure> {
    let identity = args.identity.identity.as_deref();
    check_bind("share", &args.dirs, args.bind, identity)?;
    let stop = stop_signal(false)?;
    let (node, _dir) = start_temporary_node(runtime, args.bind, identity, |builder| {
        // The default inbox is in a temporary directory, so an upload would be lost.
        let refuse = |_: &Offer| {
            Err(Refusal::new(FailureCode::Rejected, "`octopii share` accepts no files: use `octopii recv`"))
        };
        let builder = builder.receive(INBOX, refuse);
        let shared = args.dirs.iter().map(SharedPath::new);
        shared
            .map(|dir| if args.archive { dir.archive() } else { dir })
            .fold(builder, NodeBuilder::share_path)
    })
    .await?;
    let http = HttpPort::open(&node, &args.http.apply(HttpSettings::default())).await?;
    let addr = node.local_addr();
    // No peer can dial the unspecified address.
    let host = if addr.ip().is_unspecified() { format!("HOST:{}", addr.port()) } else { addr.to_string() };
    let ls = CommandLine::new("ls").arg(host).same_peers();
    output.result(
        format_args!("sharing on {addr}; list the files with `{ls}`"),
        &json!({ "event": "listening", "addr": addr }),
    );
    http.announce(*output);
    stop.await;
    http.close().await;
    node.shutdown().await;
    Ok(())
}
