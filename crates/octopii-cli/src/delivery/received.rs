//! Prints what a receiver has stored.

use std::path::Path;

use octopii::transfer::{Location, ReceivedChunk, ReceivedTree, display_path};
use octopii_copy::internal::{DirectoryReport, ProblemKind};
use serde_json::json;

use super::printer::directory::grouped_failures;
use crate::output::{Output, WithFileName, bytes, counted};

pub(crate) fn directory(output: Output, ReceivedTree { path, report, offer, .. }: &ReceivedTree) {
    let from = offer.peer.node_id;
    for (entry, same_for_others) in grouped_failures(&DirectoryReport::from(report.clone())) {
        if entry.kind != ProblemKind::Omitted {
            let path = display_path(&path.join(&entry.path));
            output.name_failure(format_args!("{path}: {}{same_for_others}", entry.text));
        }
    }

    let failed = report.failed;
    let unchanged = report.unchanged;
    let object = json!({
        "event": "received_tree",
        "from": from,
        "stored": report.stored,
        "bytes": report.stored_bytes,
        "unchanged": unchanged,
        "failed": failed,
        "directories": report.directories,
        "manifest_sha256": report.manifest.to_string(),
    })
    .with_name("path", path);
    let path = display_path(path);
    let files = counted(report.stored, "file");
    let size = bytes(report.stored_bytes);
    output.result(
        format_args!(
            "{path}  {files} ({size}), {unchanged} unchanged, {failed} not received, from node {from}"
        ),
        &object,
    );
}

pub(crate) fn file(output: Output, chunk: &ReceivedChunk) {
    let path = match &chunk.location {
        Location::File(path) => path.as_path(),
        Location::Memory(_) => Path::new(""),
    };
    output.result(
        format_args!(
            "{}  {}  {} from node {}",
            chunk.digest,
            display_path(path),
            bytes(chunk.size),
            chunk.offer.peer.node_id
        ),
        &json!({
            "event": "received",
            "bytes": chunk.size,
            "sha256": chunk.digest.to_string(),
            "level": chunk.level.to_string(),
            "from": chunk.offer.peer.node_id,
        })
        .with_name("path", path),
    );
}
