//! `octopii ls`.

use std::path::{Path, PathBuf};
use std::pin::pin;

use chrono::DateTime;
use octopii::transfer::{SharedFile, SharedKind, decode_name, display_path, encode_name};
use octopii_copy::internal::{Found, SharedSources};
use octopii_ssh::internal::StopSignal;
use octopii_ssh::internal::paths::WILDCARDS;
use serde_json::json;

use crate::args::{LsArgs, with_suggestion};
use crate::context::CommandContext;
use crate::delivery::{Delivery, Route};
use crate::exit::Failure;
use crate::output::{Output, WithFileName, bytes};
use crate::plan;

pub(crate) async fn run(cx: &mut CommandContext, args: LsArgs) -> Result<(), Failure> {
    let (route, path) = plan::listing(args).map_err(with_suggestion)?;
    let output = cx.output;
    // Only a login needs an orderly end. Its messages are no part of the list.
    let mut stop =
        if matches!(route, Route::Hosts(_)) { StopSignal::listen()? } else { StopSignal::never() };
    cx.output = output.aside(true);
    let delivery = route.start(cx, &mut stop).await?;
    let advice = "stopped before the list was complete";
    let outcome = stop.guard(advice, pin!(list(output, &delivery, path))).await;
    delivery.finish(outcome.map_err(Failure::from).flatten()).await
}

async fn list(output: Output, delivery: &Delivery, path: PathBuf) -> Result<(), Failure> {
    let node = delivery.node();
    let peer = delivery.peer(0);
    let sources = SharedSources::open(&node, &peer).await?;
    let found = sources.find(std::slice::from_ref(&path), false).await?.remove(0);
    let failure = |found: &Found| found.error().cloned();
    match &found[..] {
        [] => {
            return Err(Failure::failed(format!("{}: nothing matches the wildcards", peer.name())));
        }
        [itself] if itself.path == path => failure(itself).map_or(Ok(()), Err)?,
        matches => {
            let listed = matches.iter().filter_map(|it| Some((&it.path, it.listed?)));
            listed.for_each(|(found, listed)| print_match(output, &path, found.as_ref(), listed));

            let unlisted = matches.iter().filter(|found| found.listed.is_none());
            let mut failures: Vec<_> = unlisted.filter_map(failure).collect();
            let last = failures.pop();
            failures.iter().for_each(|failure| output.failure(failure));
            return last.map_or(Ok(()), Err);
        }
    }

    let mut files = node.list_shared(sources.address(), encode_name(&path)).await?;
    while output.is_open()
        && let Some(file) = files.next().await
    {
        print_file(output, &file?);
    }
    Ok(())
}

/// Prints what `get` would fetch. The name omits the directories before the first wildcard.
fn print_match(output: Output, typed: &Path, found: &Path, listed: (SharedKind, u64, i64)) {
    let fixed = typed.iter().take_while(|part| !part.to_string_lossy().contains(WILDCARDS)).count();
    let name = encode_name(PathBuf::from_iter(found.iter().skip(fixed)));
    let (kind, size, modified) = listed;
    let size = if kind == SharedKind::File { size } else { 0 };
    print_file(output, &SharedFile { name, kind, size, modified });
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
