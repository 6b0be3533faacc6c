//! `octopii ls`.

use std::pin::pin;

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

/// Formats seconds since 1970 as UTC date and time.
fn utc(seconds: i64) -> String {
    let days = seconds.div_euclid(86_400);
    let second = seconds.rem_euclid(86_400);
    // Counts the years from March, so that the leap day is the last day of a year. 400 years have
    // 146,097 days.
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let day = days.rem_euclid(146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let year = era * 400 + year + month / 10;
    let month = (month + 2) % 12 + 1;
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
