//! `octopii ls`.

use std::pin::pin;

use chrono::DateTime;
use octopii::transfer::{Exclude, SharedFile, SharedKind, decode_name, display_path};
use octopii_ssh::internal::paths::WILDCARDS;
use octopii_ssh::internal::{PeerName, StopSignal};
use serde_json::json;

use crate::args::{LsArgs, with_suggestion};
use crate::context::CommandContext;
use crate::delivery::Route;
use crate::delivery::search::WildcardSearch;
use crate::exit::Failure;
use crate::output::{Output, WithFileName, bytes};
use crate::plan;

pub(crate) async fn run(cx: &mut CommandContext, args: LsArgs) -> Result<(), Failure> {
    let (route, path) = plan::listing(args).map_err(with_suggestion)?;
    let output = cx.output;
    // Only a login needs an orderly end. Its messages are no part of the list.
    let stop =
        if matches!(route, Route::Hosts(_)) { StopSignal::listen()? } else { StopSignal::never() };
    cx.output = output.aside(true);
    let mut delivery = route.open(cx, stop).await?;
    let path = path
        .or(delivery.session.as_ref().map(|session| session.shared().remove(0)))
        .unwrap_or_default();
    let listing = async {
        let (label, peer) = &delivery.peers[0];
        let search = WildcardSearch::new(&delivery.node, peer);
        if path.contains(WILDCARDS) && !search.exists(&path).await {
            return list_matches(output, search, label, &path, delivery.session.is_some()).await;
        }
        let mut files = delivery.node.list_shared(peer, path).await?;
        while output.is_open()
            && let Some(file) = files.next().await
        {
            print_file(output, &file?);
        }
        Ok(())
    };
    let outcome = delivery.stop.guard("stopped before the list was complete", pin!(listing)).await;
    delivery.finish(outcome.map_err(Failure::from).flatten()).await
}

/// Prints what `get` would fetch for a path with wildcards. The names begin at the first part that
/// has one.
async fn list_matches(
    output: Output,
    mut search: WildcardSearch<'_>,
    label: &PeerName,
    path: &str,
    follows_links: bool,
) -> Result<(), Failure> {
    let parts = path.split('/').filter(|part| !part.is_empty());
    let fixed = parts.take_while(|part| !part.contains(WILDCARDS)).count();
    let mut found = search.find(path, &Exclude::default(), follows_links).await?;
    for file in &mut found {
        file.name = file.name.splitn(fixed + 1, '/').last().unwrap_or_default().to_owned();
        print_file(output, file);
    }
    let last = search.unreadable.pop();
    for failure in search.unreadable {
        output.failure(&failure.naming(label));
    }
    match last {
        Some(failure) => Err(failure),
        None if found.is_empty() => {
            Err(Failure::failed(format!("{label}: nothing matches the wildcards")))
        }
        None => Ok(()),
    }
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

/// Formats seconds since 1970 as UTC date and time. A time beyond the calendar stays a number.
fn utc(seconds: i64) -> String {
    match DateTime::from_timestamp_secs(seconds) {
        Some(time) => time.format("%Y-%m-%d %H:%M").to_string(),
        None => seconds.to_string(),
    }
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
            (i64::MAX, "9223372036854775807"),
        ] {
            assert_eq!(utc(seconds), expected);
        }
    }
}
