//! `octopii get`.

mod watch;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::pin::pin;

use octopii::transfer::{Existing, FailureCode, Fetch, FetchError, display_path, encode_name};
use octopii::{OctopiiRuntime, TransferError};
use serde_json::json;

use crate::args::{Get, GetFrom, exit_with_usage_error};
use crate::delivery::patterns::{Patterns, check_standard_input};
use crate::delivery::{Delivery, LabelledPeer, check_entries, list, printer};
use crate::exit::Failure;
use crate::identity::{require_identity, start_fetching_node};
use crate::output::Output;
use crate::process::signals::stop_signal;
use crate::ssh::{self, HostPath, Plan, Session, Task};

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Get) -> Result<(), Failure> {
    let host = ssh::source(&args.from[0]).filter(|_| args.sha256.is_none());
    let GetFrom { peers, path, destination } =
        args.split(host.is_some()).unwrap_or_else(|e| exit_with_usage_error(e));
    if args.is_piped()
        && (args.watch || args.name.is_some() || args.directory.dry_run || args.directory.delete)
    {
        exit_with_usage_error("--as, --delete, --dry-run and --watch need a destination on disk, not -");
    }
    // The file would get a numbered name beside the device, or be refused after connecting.
    if !args.is_piped() && destination.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Err(Failure::failed(format!(
            "{} is a device, a pipe or a socket: name a file or a directory as the destination, or - for standard output",
            display_path(&destination)
        )));
    }
    if let Some(host) = host {
        return fetch_from_host(runtime, *output, args, host, destination).await;
    }
    let identity = args.identity.identity.as_deref();
    require_identity(&peers, identity)?;
    let stop = pin!(stop_signal(false)?);
    let content = args.sha256.map_or_else(|| path.clone(), |digest| digest.to_string());
    let (node, _dir) = start_fetching_node(runtime, &peers, identity, &content, &destination).await?;
    let peers: Vec<_> = peers.into_iter().map(LabelledPeer::from).collect();
    let delivery = Delivery { node: &node, peers: &peers, output: *output, stop, dry_run: false };
    let outcome = fetch(delivery, &args, path, destination).await;
    node.shutdown().await;
    outcome
}

/// Fetches over ssh.
async fn fetch_from_host(
    runtime: &OctopiiRuntime,
    output: Output,
    mut args: Get,
    host: HostPath,
    mut destination: PathBuf,
) -> Result<(), Failure> {
    args.existing.get_or_insert(Existing::Replace);
    // An existing directory can be meant as the place for a file, so a fetch replaces nothing in it. With a slash
    // after the source, the user has asked for a directory.
    let ends_with_slash = |path: &Path| path.as_os_str().as_encoded_bytes().ends_with(b"/");
    if ends_with_slash(&host.path)
        && !ends_with_slash(&destination)
        && args.name.is_none()
        && !args.is_piped()
        && let (Some(parent), Some(name)) = (destination.parent(), destination.file_name())
    {
        args.name = Some(name.to_owned());
        destination = Path::new(".").join(parent);
    }
    // The host must not choose what is replaced here.
    let requested = host.path.file_name().filter(|_| host.path != Path::new("~")).map(encode_name);
    let has_own_name =
        args.name.is_some() || args.is_piped() || !(ends_with_slash(&destination) || destination.is_dir());
    if requested.is_none() && !has_own_name {
        return Err(Failure::failed(
            "the path on the host has no name: add --as NAME, or write the whole path",
        ));
    }
    let task = Task::Share { archive: args.directory.archive };
    let retries = if args.watch { u32::MAX } else { args.transfer.retries };
    let mut stop = pin!(stop_signal(false)?);
    let plan = Plan { hosts: &[host], task, args: &args.ssh, retries, output };
    let session = Session::open(runtime, plan, stop.as_mut()).await?;
    let delivery = Delivery { node: session.node(), peers: &session.peers(), output, stop, dry_run: false };
    let outcome = match session.shared().1 {
        shared if requested.is_some_and(|name| name != shared) => Err(Failure::failed(
            "the host offers another name than the requested one, so nothing was written",
        )),
        shared => fetch(delivery, &args, shared, destination).await,
    };
    session.finish(outcome).await
}

/// Fetches a file or directory, and prints the result.
async fn fetch(
    mut delivery: Delivery<'_>,
    args: &Get,
    path: String,
    destination: PathBuf,
) -> Result<(), Failure> {
    let Delivery { node, output, .. } = delivery;
    let options = options(output, &delivery.peers[0].label, args, &path)?;
    if args.watch {
        let fetch = options(node.fetch(&delivery.peers[0].address, path, destination));
        return watch::watch(&mut delivery, fetch).await;
    }
    let advice = match args.is_piped() {
        true => "stopped; standard output is incomplete",
        false if args.no_resume || args.directory.dry_run => "stopped before the end",
        false => "stopped; the received part stays for a day, so repeat the command to continue",
    };
    delivery.dry_run = args.directory.dry_run;
    let fetched = delivery.run(advice, async |peers, bars| {
        let stdout = tokio::io::stdout();
        let fetch = match (args.sha256, peers.addresses().next(), peers.missing.last()) {
            (_, None, Some((_, error))) => return Err(error.clone().into()),
            (Some(digest), ..) if args.is_piped() => {
                node.fetch_digest_into(digest, peers.addresses(), stdout)
            }
            (Some(digest), ..) => node.fetch_digest(digest, peers.addresses(), destination),
            (None, ..) if args.is_piped() => node.fetch_into(peers.found[0].1, path, stdout),
            (None, ..) => node.fetch(peers.found[0].1, path, destination),
        };
        let mut fetch = options(fetch);
        match args.transfer.verbose {
            0 => fetch = fetch.on_progress(bars.callback()),
            // The lines would tear the bars.
            _ => bars.clear(),
        }
        fetch.await.map(|fetched| (peers.label(fetched.peer), fetched))
    });
    let (label, mut fetched) = match fetched.await? {
        Err(FetchError::Transfer(TransferError::Unacceptable(refusal)))
            if refusal.code == FailureCode::Skipped =>
        {
            output.result(format_args!("skipped: {refusal}"), &json!({ "skipped": refusal.message }));
            return Ok(());
        }
        // Its message would promise that another fetch continues the file.
        Err(FetchError::Interrupted { peer, reason }) if args.is_piped() => {
            return Err(Failure::failed(format!(
                "standard output is incomplete: {peer} stopped sending ({reason}); discard it, and start again"
            )));
        }
        fetched => fetched?,
    };
    let dry_run = args.directory.dry_run;
    if args.is_piped() {
        fetched.path = "-".into();
    }
    let Some(report) = &fetched.tree else {
        printer::fetched_file(output, &label, &fetched, dry_run);
        return Ok(());
    };
    printer::fetched_directory(output, &label, &fetched, report, dry_run);
    check_entries([&**report].into_iter(), args.directory.strict)
}

/// Reads the patterns, and returns a function that gives a fetch of `path` the options of the command.
fn options<'a>(
    output: Output,
    label: &str,
    args: &'a Get,
    path: &str,
) -> Result<impl FnOnce(Fetch) -> Fetch + use<'a>, Failure> {
    let (directory, label) = (&args.directory, label.to_owned());
    check_standard_input(directory, &args.files_from, 0);
    let mut exclude = Patterns::read(directory)?.inside(Path::new(path), true)?;
    if let Some(list) = &args.files_from {
        exclude.select(list::read_for_peer(list, directory.recursive)?);
    }
    Ok(move |fetch: Fetch| {
        let mut fetch = fetch
            .existing(args.existing.unwrap_or_default())
            .retries(args.transfer.retries)
            .compress(args.transfer.compress)
            .rate_limit(args.transfer.limit_rate.map_or(0, NonZeroU64::get))
            .links(!args.no_links)
            .filter(exclude);
        let flags = [
            (args.no_resume, Fetch::no_resume as fn(_) -> _),
            (args.force, Fetch::force),
            (args.transfer.is_compression_automatic(), Fetch::compress_auto),
            (directory.archive, Fetch::archive),
            (directory.checksum, Fetch::checksum),
            (directory.delete, Fetch::delete),
            (directory.strict, Fetch::strict),
        ];
        fetch = flags.into_iter().fold(fetch, |fetch, (is_set, set)| if is_set { set(fetch) } else { fetch });
        fetch = directory.max_delete.into_iter().fold(fetch, Fetch::max_delete);
        fetch = args.transfer.timeout().into_iter().fold(fetch, Fetch::timeout);
        fetch = args.name.iter().fold(fetch, Fetch::name);
        if directory.dry_run {
            // A second attempt would print all entries again.
            fetch = fetch.retries(0).dry_run().on_entry(move |path, outcome| {
                printer::dry_run_entry(output, &label, path, outcome);
            });
        } else if args.transfer.verbose > 0 {
            fetch =
                fetch.on_entry(move |path, outcome| printer::changed_entry(output, &label, path, outcome));
        }
        fetch
    })
}
