//! `octopii share`.

use octopii::internal::RefusingPolicy;
use octopii::transfer::{FailureCode, INBOX, SharedPath};
use octopii::{HttpSettings, NodeBuilder};
use octopii_ssh::internal::StopSignal;
use serde_json::json;

use crate::args::ShareArgs;
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::identity::check_bind;
use crate::output::CommandLine;

const NO_UPLOADS: &str = "`octopii share` accepts no files: use `octopii recv`";

pub(crate) async fn run(cx: &mut CommandContext, args: ShareArgs) -> Result<(), Failure> {
    let identity = args.identity.identity.as_deref();
    check_bind("share", &args.dirs, args.bind, identity)?;
    args.dirs.iter().try_for_each(|dir| cx.links.check(dir))?;
    let stop = StopSignal::listen()?;
    let builder = cx.listening_node(args.bind, identity, 0)?;
    // The default inbox is in a temporary directory, so an upload would be lost.
    let refusing = RefusingPolicy(FailureCode::Rejected, NO_UPLOADS);
    let builder = builder.receive(INBOX, refusing).receive_trees(INBOX, refusing);
    let shared = args
        .dirs
        .iter()
        .map(SharedPath::new)
        .map(|dir| if args.archive { dir.archive() } else { dir });
    let node = cx.start(shared.fold(builder, NodeBuilder::share_path)).await?;
    let addr = node.local_addr();
    // No peer can dial the unspecified address.
    let host =
        if addr.ip().is_unspecified() { format!("HOST:{}", addr.port()) } else { addr.to_string() };
    let line = format!(
        "sharing on {addr}; list the files with `{}`",
        CommandLine::new("ls").arg(host).same_peers()
    );
    let http = args.http.apply(HttpSettings::default());
    cx.announce(&node, &http, &line, &json!({ "event": "listening", "addr": addr })).await?;
    stop.0.await;
    Ok(())
}
