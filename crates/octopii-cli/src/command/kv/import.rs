//! `octopii kv import`.
//!
//! An import checks everything before it writes. An export needs no trailer, because it ends a line
//! only when it has the next one, so a cut-off export ends inside a line.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Read, Seek, Write};
use std::path::Path;
use std::pin::pin;

use octopii::kv::KeyRange;
use octopii::{Client, Code, Kv};
use octopii_ssh::internal::StopSignal;
use serde_json::json;

use super::dump;
use crate::exit::{Failure, FailureKind, forbid};
use crate::output::{Output, counted, display_name};

/// Most keys in a transaction. Other writes wait while the store applies it.
const BATCH_KEYS: u64 = 1024;

/// Size of a transaction, unless a value is larger or the cluster accepts less.
const BATCH_BYTES: usize = 512 << 10;

/// Upper limit of the bytes that a transaction adds to a key and its value.
const OVERHEAD: usize = 16;

pub(super) async fn run(
    client: &Client,
    output: Output,
    file: Option<&Path>,
) -> Result<(), Failure> {
    let kv = &client.kv();
    let rights = client.rights();
    forbid(file.is_none() && io::stdin().is_terminal(), "give a file or a pipe")?;
    let file = file.filter(|file| *file != Path::new("-"));
    let source = file.unwrap_or(Path::new("standard input"));
    let refuse =
        |reason: String| Failure::at(source, format_args!("{reason}; nothing was imported"));
    let input: Box<dyn Read> = match file {
        Some(file) => Box::new(File::open(file).map_err(|e| refuse(e.to_string()))?),
        None => Box::new(io::stdin()),
    };
    // A pipe can be read only once, and a file can change after its check. So the checked keys wait
    // in a copy.
    let no_copy = |e| {
        format!(
            "cannot store the keys in a temporary file ({e}): set TMPDIR to a directory with \
             enough free space"
        )
    };
    let mut copy = BufWriter::new(tempfile::tempfile().map_err(no_copy).map_err(refuse)?);
    let mut total = 0;
    let mut total_bytes = 0;
    let mut largest = (0, Vec::new());
    let leased = dump::read(input, &mut |key, value| {
        let permitted = rights.check_keys(&key, KeyRange::key(&key).end.as_deref());
        permitted.map_err(|denied| format!("{}: {denied}", display_name(&key)))?;
        let size = key.len() + value.len() + OVERHEAD;
        let parts: [&[u8]; 4] =
            [&key.len().to_le_bytes(), &key, &value.len().to_le_bytes(), &value];
        parts.iter().try_for_each(|part| copy.write_all(part)).map_err(no_copy)?;
        total += 1;
        total_bytes += size;
        if size > largest.0 {
            largest = (size, key);
        }
        Ok(())
    });
    let leased = leased.map_err(|error| refuse(error.to_string()))?;
    copy.rewind().map_err(no_copy).map_err(refuse)?;
    let mut stop = StopSignal::listen()?;
    let (largest_size, largest_key) = largest;
    let finding = pin!(find_room(kv, total_bytes.min(BATCH_BYTES), largest_size, largest_key));
    let room = stop.guard("stopped: nothing was imported", finding).await??;
    let stopped = "stopped: some keys may already be set, so repeat the import";

    let mut copy = BufReader::new(copy.get_ref());
    let mut batch = kv.transaction();
    let mut bytes = 0;
    let mut done = 0;
    let interrupted = |done, cause: &dyn std::fmt::Display| {
        let message = format!(
            "the import failed after at least {done} of {total} keys, so repeat the import: {cause}"
        );
        Failure::new(FailureKind::Unknown, message)
    };
    for read in 0..total {
        let pair = read_part(&mut copy).and_then(|key| Ok((key, read_part(&mut copy)?)));
        let (key, value) = pair.map_err(|e| interrupted(done, &e))?;
        let size = key.len() + value.len() + OVERHEAD;
        if bytes + size > room || read - done == BATCH_KEYS {
            stop.guard(stopped, pin!(batch.commit()))
                .await?
                .map_err(|status| interrupted(done, &status.message))?;
            batch = kv.transaction();
            bytes = 0;
            done = read;
        }
        batch = batch.put(key, value);
        bytes += size;
    }
    let last = stop.guard(stopped, pin!(batch.commit())).await?;
    let revision = last.map_err(|status| interrupted(done, &status.message))?.revision;
    output.result(
        format_args!("{} imported, {leased} with a lease left out", counted(total, "key")),
        &json!({ "revision": revision, "imported": total, "leased": leased }),
    );
    Ok(())
}

/// Returns a size of transactions that the cluster accepts: `wanted` if possible, and at least that
/// of the largest key.
///
/// Only the nodes know their `max_command`. The test is a transaction whose put never runs.
async fn find_room(kv: &Kv, wanted: usize, largest: usize, key: Vec<u8>) -> Result<usize, Failure> {
    let mut room = wanted.max(largest);
    // Without a key, the test would name the empty one, which a certificate may not permit.
    while room > 0 {
        let filler = vec![0; room.saturating_sub(key.len() + OVERHEAD)];
        match kv.transaction().otherwise().put(&key, filler).commit().await {
            Ok(_) => return Ok(room),
            Err(status) if status.code != Code::InvalidArgument => return Err(status.into()),
            Err(_) if room > largest => room = largest.max(room / 2),
            Err(status) => {
                let key = display_name(key);
                let cause = status.message;
                return Err(Failure::failed(format!(
                    "nothing was imported, because {key} is too large: {cause}"
                )));
            }
        }
    }
    Ok(0)
}

fn read_part(copy: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut len = [0; size_of::<usize>()];
    copy.read_exact(&mut len)?;
    let mut part = vec![0; usize::from_le_bytes(len).min(dump::MAX_VALUE)];
    copy.read_exact(&mut part).map(|()| part)
}
