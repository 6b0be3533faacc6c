//! `octopii wal`.

use std::ffi::OsStr;
use std::ops::{ControlFlow, Range};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii::internal::inspect;
use octopii::transfer::display_path;
use octopii::vfs::RealVfs;
use octopii::wal::{
    Damage, DumpItem, DumpedChange, DumpedRecord, Options, SalvagedTopic, Tail, dump, salvage,
    verify,
};
use serde_json::{Value, json};

use crate::args::{WalCommand, WalDump};
use crate::exit::{Failure, one_line};
use crate::output::{CommandLine, Output, WithFileName, bytes, counted, display_name};

/// Maximum number of characters of an entry in text output.
const MAX_SHOWN: usize = 60;
/// Advice for a log that lost data. The other members rely on everything that this one has
/// acknowledged.
const MEMBER_ADVICE: &str = "if this node is a member of a cluster, remove it from the cluster \
    and let it join again under a new id";

pub(crate) fn run(output: &Output, command: &WalCommand) -> Result<(), Failure> {
    match command {
        WalCommand::Inspect { dir } => run_inspect(output, &find_log(dir)?),
        WalCommand::Verify { dir } => run_verify(output, &find_log(dir)?),
        WalCommand::Dump(args) => run_dump(output, &find_log(&args.dir)?, args),
        WalCommand::Salvage { dir, out } => run_salvage(output, &find_log(dir)?, out),
    }
}

/// Accepts the data directory of a node, which has its log in `wal`.
fn find_log(dir: &Path) -> Result<PathBuf, Failure> {
    let inner = dir.join("wal");
    let dir = if inner.is_dir() { inner } else { dir.to_owned() };
    if dir.is_dir() {
        Ok(dir)
    } else {
        Err(Failure::failed(format!("{} is not a directory", display_path(&dir))))
    }
}

fn no_log(dir: &Path) -> Failure {
    Failure::failed(format!("{} contains no log", display_path(dir)))
}

fn describe_tail(tail: Tail) -> String {
    match tail {
        Tail::Clean => "clean".to_owned(),
        Tail::Incomplete { offset } => {
            format!(
                "incomplete write at byte {offset} of the last segment, which was never acknowledged"
            )
        }
    }
}

fn run_inspect(output: &Output, dir: &Path) -> Result<(), Failure> {
    let log = inspect(dir, &RealVfs::shared()).map_err(Failure::failed)?;
    if log.segments.is_empty() {
        return Err(no_log(dir));
    }
    let tail = describe_tail(log.tail);
    let summary = json!({ "segments": log.segments.len(), "bytes": log.bytes, "tail": tail })
        .with_name("dir", dir);
    output.result(
        format_args!(
            "{}: {} segments, {}, tail {tail}",
            display_path(dir),
            log.segments.len(),
            bytes(log.bytes)
        ),
        &summary,
    );
    for s in &log.segments {
        output.result(
            format_args!(
                "  segment {:>6}  {:>11} used of {:>11}  {:>8} frames  salt {:016x}",
                s.sequence,
                bytes(s.used),
                bytes(s.bytes),
                s.frames,
                s.salt
            ),
            &json!({
                "segment": s.sequence, "used": s.used, "bytes": s.bytes, "frames": s.frames,
                "salt": format!("{:016x}", s.salt),
            })
            .with_name("path", &s.path),
        );
    }
    for t in &log.topics {
        output.result(
            format_args!(
                "  topic {:<20}  entries {}..{}",
                display_name(&t.name),
                t.first_index,
                t.next_index
            ),
            &json!({ "topic": t.name, "first": t.first_index, "next": t.next_index }),
        );
    }
    Ok(())
}

fn run_verify(output: &Output, dir: &Path) -> Result<(), Failure> {
    let found = verify(dir, &RealVfs::shared()).map_err(Failure::failed)?;
    if found.segments == 0 && found.damage.is_empty() {
        return Err(no_log(dir));
    }
    for damage in &found.damage {
        print_damage(output, damage);
    }
    let tail = describe_tail(found.tail);
    output.result(
        format_args!(
            "{}: {} segments with {} frames and {} entries in {} are intact, {} without a footer, tail {tail}",
            display_path(dir),
            found.segments,
            found.frames,
            found.entries,
            bytes(found.bytes),
            found.without_footer,
        ),
        &json!({
            "segments": found.segments, "frames": found.frames, "entries": found.entries,
            "bytes": found.bytes, "without_footer": found.without_footer, "damaged": found.damage.len(), "tail": tail,
        }).with_name("dir", dir),
    );
    match found.damage.len() {
        0 => Ok(()),
        n => Err(Failure::failed(format!(
            "{}: {MEMBER_ADVICE}. If it is not in a cluster, `{} OUT` copies the readable entries \
             to a new log in the directory OUT",
            counted(n as u64, "damaged place"),
            CommandLine::new("wal salvage").path(dir)
        ))),
    }
}

fn run_salvage(output: &Output, dir: &Path, out: &Path) -> Result<(), Failure> {
    let found = salvage(dir, out, Options::default()).map_err(Failure::failed)?;
    found.damage.iter().for_each(|damage| print_damage(output, damage));
    found.topics.iter().for_each(|topic| print_salvaged(output, topic));
    let complete = found.topics.iter().filter(|topic| topic.is_complete()).count();
    let is_whole = found.is_complete() && complete > 0;
    output.result(
        format_args!(
            "{}: {complete} of {} topics are complete",
            display_path(out),
            found.topics.len()
        ),
        &json!({ "topics": found.topics.len(), "whole_topics": complete, "whole": is_whole })
            .with_name("out", out),
    );
    let loss = if found.topics.is_empty() {
        "no topic is readable, so nothing was saved"
    } else if found.is_complete() {
        return Ok(());
    } else if found.may_lack_topics {
        "the entries listed above, and perhaps whole topics, are missing"
    } else {
        "the entries listed above are missing"
    };
    Err(Failure::failed(format!("{loss} in {}: {MEMBER_ADVICE}", display_path(out))))
}

fn print_salvaged(output: &Output, topic: &SalvagedTopic) {
    let name = if topic.name.is_empty() { "(unknown name)" } else { &topic.name };
    let mut line = format!("  topic {:<20}  entries {:?}", display_name(name), topic.kept);
    for (ranges, label) in [(&topic.lost, "lost"), (&topic.omitted, "omitted")] {
        if !ranges.is_empty() {
            let ranges: Vec<_> = ranges.iter().map(|range| format!("{range:?}")).collect();
            line = format!("{line}; {label}: {}", ranges.join(", "));
        }
    }
    if topic.may_be_incomplete {
        line.push_str("; an unreadable commit may have changed this topic");
    }
    let value = |range: &Range<u64>| json!({ "first": range.start, "next": range.end });
    let values = |ranges: &[Range<u64>]| ranges.iter().map(value).collect::<Vec<_>>();
    output.result(
        line,
        &json!({
            "topic": topic.name, "first": topic.kept.start, "next": topic.kept.end, "lost": values(&topic.lost),
            "left_out": values(&topic.omitted), "doubtful": topic.may_be_incomplete, "whole": topic.is_complete(),
        }),
    );
}

fn print_damage(output: &Output, damage: &Damage) {
    let topics: Vec<Value> = damage
        .topics
        .iter()
        .map(|(topic, lost)| json!({ "topic": topic, "first": lost.start, "next": lost.end }))
        .collect();
    output.result(
        format_args!("damaged: {}", one_line(damage)),
        &json!({ "offset": damage.offset, "detail": damage.detail, "topics": topics })
            .with_name("damaged", &damage.segment),
    );
}

fn run_dump(output: &Output, dir: &Path, args: &WalDump) -> Result<(), Failure> {
    let mut damaged = 0;
    let mut any = false;
    let visit = |item| {
        any = true;
        match item {
            DumpItem::Record(record) if is_wanted(&record, args) => print_record(output, &record),
            DumpItem::Record(_) => {}
            DumpItem::Damaged(damage) => {
                damaged += 1;
                print_damage(output, &damage);
            }
        }
        if output.is_open() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    dump(dir, &RealVfs::shared(), visit).map_err(Failure::failed)?;
    match damaged {
        _ if !any => Err(no_log(dir)),
        0 => Ok(()),
        n => Err(Failure::failed(format!(
            "{}; all other records are printed",
            counted(n, "damaged place")
        ))),
    }
}

fn is_wanted(record: &DumpedRecord, args: &WalDump) -> bool {
    let is_in_range = match &record.change {
        DumpedChange::Entry { index, .. } => {
            (args.from.unwrap_or(0)..args.to.unwrap_or(u64::MAX)).contains(index)
        }
        _ => args.from.is_none() && args.to.is_none(),
    };
    is_in_range && args.topic.as_deref().is_none_or(|topic| topic == &*record.topic)
}

fn print_record(output: &Output, record: &DumpedRecord) {
    let hex = |data: &[u8]| data_encoding::HEXLOWER.encode(data);
    let text = |data: &[u8]| {
        let text = display_name(&data[..data.len().min(MAX_SHOWN)]).replace('"', "\\\"");
        if data.len() > MAX_SHOWN { format!("\"{text}\"...") } else { format!("\"{text}\"") }
    };
    let (description, mut value) = match &record.change {
        DumpedChange::Entry { index, relocated, entry } => (
            format!(
                "{} {index}  {}  {}",
                if *relocated { "moved" } else { "entry" },
                bytes(entry.len() as u64),
                text(entry)
            ),
            json!({ "kind": "entry", "index": index, "relocated": relocated, "hex": hex(entry) }),
        ),
        DumpedChange::Truncate(from) => {
            (format!("truncate {from}"), json!({ "kind": "truncate", "from": from }))
        }
        DumpedChange::Purge(to) => (format!("purge {to}"), json!({ "kind": "purge", "to": to })),
        DumpedChange::Metadata { key, value } => (
            format!("metadata {} = {}", text(key), text(value)),
            json!({ "kind": "metadata", "hex": hex(value) })
                .with_name("key", OsStr::from_bytes(key)),
        ),
        DumpedChange::Cursor { name, position } => (
            match position {
                Some(position) => format!("cursor {} at {position}", text(name)),
                None => format!("cursor {} removed", text(name)),
            },
            json!({ "kind": "cursor", "position": position })
                .with_name("name", OsStr::from_bytes(name)),
        ),
        DumpedChange::Define => ("define".to_owned(), json!({ "kind": "define" })),
        DumpedChange::Remove => ("remove".to_owned(), json!({ "kind": "remove" })),
        DumpedChange::Bounds { first, next } => (
            format!("bounds {first}..{next}"),
            json!({ "kind": "bounds", "first": first, "next": next }),
        ),
        other => (format!("{other:?}"), json!({ "kind": "unknown" })),
    };
    value["topic"] = json!(&*record.topic);
    value["segment"] = json!(record.segment);
    value["offset"] = json!(record.offset);
    output.result(
        format_args!(
            "{:>4} {:>10}  {:<16} {description}",
            record.segment,
            record.offset,
            display_name(&*record.topic)
        ),
        &value,
    );
}
