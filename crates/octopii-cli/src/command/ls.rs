//! `octopii ls`.

use std::pin::pin;

use octopii::transfer::{SharedFile, SharedKind, decode_name, display_path};
use octopii::{Address, OctopiiNode, OctopiiRuntime};
use serde_json::json;

use crate::args::{Ls, exit_with_usage_error};
use crate::exit::Failure;
use crate::identity::{require_identity, start_temporary_node};
use crate::output::{Output, WithName, bytes};
use crate::process::signals::stop_signal;
use crate::ssh::{self, HostPath, Plan, Session, Task};

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Ls) -> Result<(), Failure> {
    if let Some(host) = ssh::source(&args.from) {
        return list_host(runtime, *output, &args, host).await;
    }
    let (peer, path) = args.shared().unwrap_or_else(|e| exit_with_usage_error(e));
    let identity = args.identity.identity.as_deref();
    require_identity(std::slice::from_ref(&peer), identity)?;
    let bind = octopii::network::client_bind_address(std::slice::from_ref(&peer));
    let (node, _dir) = start_temporary_node(runtime, bind, identity, |builder| builder).await?;
    let outcome = list(&node, *output, peer, path).await;
    node.shutdown().await;
    outcome
}

async fn list_host(
    runtime: &OctopiiRuntime,
    output: Output,
    args: &Ls,
    host: HostPath,
) -> Result<(), Failure> {
    let mut stop = pin!(stop_signal(false)?);
    let plan = Plan {
        hosts: &[host],
        task: Task::Share { archive: false },
        args: &args.ssh,
        retries: 0,
        output: output.aside(),
    };
    let session = Session::open(runtime, plan, stop.as_mut()).await?;
    let (addr, path) = session.shared();
    let outcome = tokio::select! {
        outcome = list(session.node(), output, addr.into(), path) => outcome,
        () = stop => Err(Failure::stopped("stopped before the end of the list")),
    };
    session.finish(outcome).await
}

async fn list(node: &OctopiiNode, output: Output, peer: Address, path: String) -> Result<(), Failure> {
    let mut files = node.list_shared(&peer, path).await.map_err(Failure::from)?;
    while let Some(file) = files.next().await {
        print_file(output, &file?);
        if !output.is_open() {
            break;
        }
    }
    Ok(())
}

fn print_file(output: Output, file: &SharedFile) {
    let SharedFile { name, kind, size, modified } = file;
    let name = decode_name(name);
    let (kind, size_shown, mark) = match kind {
        SharedKind::File => ("file", bytes(*size), ""),
        SharedKind::Directory => ("directory", "-".to_owned(), "/"),
        SharedKind::Link => ("link", "-".to_owned(), "@"),
        SharedKind::Special => ("special", "-".to_owned(), "?"),
    };
    output.result(
        format_args!("{size_shown:>11}  {}  {}{mark}", utc(*modified), display_path(name.as_ref())),
        &json!({ "kind": kind, "bytes": size, "modified": modified }).with_name("name", &name),
    );
}

/// Formats seconds since 1970 as UTC date and time.
fn utc(seconds: i64) -> String {
    let (days, second) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400));
    // Counts the years from March, so that the leap day is the last day of a year. 400 years have 146,097 days.
    let days = days + 719_468;
    let (era, day) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (year, month) = (era * 400 + year + month / 10, (month + 2) % 12 + 1);
    format!("{year:04}-{month:02}-{day:02} {:02}:{:02}", second / 3600, second / 60 % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_utc() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00"),
            (951_782_400, "2000-02-29 00:00"),
            (1_798_761_599, "2026-12-31 23:59"),
            (-1, "1969-12-31 23:59"),
        ] {
            assert_eq!(utc(seconds), expected);
        }
    }
}
