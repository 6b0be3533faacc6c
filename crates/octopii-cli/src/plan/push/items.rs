//! Turns the sources of `octopii send` into checked items, each with its own options.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::transfer::{
    Depth, Exclude, TransferPlan, check_file_name, decode_name, display_path, encode_name,
};
use octopii_copy::internal::{Found, FoundKind, Item, ItemKind, inspect};
use serde_json::json;

use crate::args::SendArgs;
use crate::delivery::StreamProducer;
use crate::exit::Failure;
use crate::output::{Output, WithFileName};
use crate::plan::list::PathList;
use crate::plan::mistakes::looks_remote;
use crate::plan::patterns::FilterPatterns;

/// Returns the name under which an item arrives.
pub(super) fn name_at_peer(item: &Item) -> OsString {
    item.options.name().as_deref().map_or_else(|| name_of(&item.path), decode_name)
}

/// Checks the paths. Prints and omits those that the patterns exclude.
pub(super) fn local_items(
    args: &SendArgs,
    paths: Vec<PathBuf>,
    patterns: &FilterPatterns,
    options: &TransferPlan,
    receivers: usize,
    output: Output,
) -> Result<Vec<Item>, Failure> {
    if let Some(producer) = StreamProducer::of(args)? {
        return Ok(vec![stream_item(&paths, producer, options.clone(), receivers)?]);
    }

    let followed = args.transfer.ssh.followed.policy();
    let is_alone = paths.len() == 1;
    let (excluded, paths): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| patterns.excludes(path, is_alone));
    report_excluded(&excluded, paths.len(), output)?;

    let mut items = Vec::new();
    for path in &paths {
        let Found { kind, size, .. } = inspect(path, followed);
        if let FoundKind::Refused(error) = kind {
            return Err(error);
        }
        patterns.check_source_itself(path)?;
        let kind = match kind {
            FoundKind::Missing(why) => {
                let others = if paths.len() > 1 { ". Nothing was sent" } else { "" };
                let advice = advice_for_missing(path, receivers);
                return Err(Failure::failed(format_args!("{why}{advice}{others}")));
            }
            FoundKind::Unusable(why) if paths.len() == 1 => return Err(why),
            FoundKind::Unusable(why) => ItemKind::Unusable(why),
            FoundKind::Directory(_) => ItemKind::Directory,
            _ => ItemKind::File,
        };
        let mut item = Item::new(path.clone(), kind, size, options);
        if item.is_directory() {
            item.options.set_exclude(patterns.inside(path, is_alone)?);
        }
        items.push(item);
    }
    check_names_differ(&items, &|path| path.canonicalize())?;

    if !is_alone {
        tell_of_each_other(&mut items);
    }
    if let Some(list) = &args.transfer.files_from {
        let read = |dir: &Path| {
            PathList::read(list, args.transfer.recursive, followed)?
                .select(dir, options.copy_links())
        };
        select_listed(&mut items, read)?;
    }
    Ok(items)
}

/// Prints the `excluded` paths. Fails if the number of those that are `left` is 0.
pub(super) fn report_excluded(
    excluded: &[PathBuf],
    left: usize,
    output: Output,
) -> Result<(), Failure> {
    if left == 0 {
        return Err(Failure::failed(
            "the patterns exclude every path, so nothing was sent. Patterns also match the \
             names of the sources: to filter just the contents of a directory, make it the only \
             source, with a trailing slash",
        ));
    }
    for path in excluded {
        let object = json!({ "event": "excluded" }).with_name("path", path);
        output.result(format_args!("{}  excluded", display_path(path)), &object);
    }
    Ok(())
}

/// Gives each item the real paths of all sources, each with whether it is sent whole.
pub(super) fn tell_of_each_other(items: &mut [Item]) {
    // Only a directory needs them, and a wildcard can have many matches.
    if items.iter().all(|item| !item.is_directory()) {
        return;
    }

    let mut all = Vec::new();
    for item in &*items {
        if let Ok(real) = item.path.canonicalize() {
            let is_whole = *item.options.exclude() == Exclude::default();
            all.push((real, is_whole));
        }
    }

    let all: Arc<[_]> = all.into();
    for item in items {
        item.options.set_all_sources(Arc::clone(&all));
    }
}

/// Restricts the only item to the paths of `--files-from`, which `read` returns for its directory.
pub(super) fn select_listed(
    items: &mut [Item],
    read: impl FnOnce(&Path) -> Result<Vec<(PathBuf, Depth)>, Failure>,
) -> Result<(), Failure> {
    let [Item { path, kind: ItemKind::Directory, options, .. }] = items else {
        let message = "with --files-from, name one source: the directory that the listed paths are \
                       relative to, such as `.`";
        return Err(Failure::usage(message));
    };

    let mut exclude = options.exclude().clone();
    exclude.select(read(path)?);
    if options.delete() {
        exclude.protected().map_err(Failure::failed)?;
    }
    options.set_exclude(exclude);
    Ok(())
}

fn stream_item(
    names: &[PathBuf],
    producer: StreamProducer,
    mut options: TransferPlan,
    receivers: usize,
) -> Result<Item, Failure> {
    let (option, what) = match producer {
        StreamProducer::Stdin { .. } => ("--stdin", "standard input"),
        StreamProducer::Command { .. } => ("--exec", "the output of a command"),
    };
    let [name] = names else {
        return Err(Failure::failed(format!(
            "{option} needs exactly one name for the received file"
        )));
    };
    if receivers > 1 {
        let advice = "write it to a file, and send that file";
        return Err(Failure::failed(format!("{what} can be sent to one peer only: {advice}")));
    }
    // The peer would refuse the name only after the command has started.
    check_file_name(&encode_name(name))
        .map_err(|why| Failure::at(name, format!("{why}; choose another name")))?;
    options.set_name(Some(encode_name(name)));
    Ok(Item::new(name.clone(), ItemKind::Stream(Box::new(producer)), None, &options))
}

/// Returns the likely cause if a source cannot be found.
fn advice_for_missing(path: &Path, receivers: usize) -> &'static str {
    if receivers == 0 {
        "; if you meant an ssh host, add a colon, as in `web1:`. If you meant a peer, add its port, \
         as in `web1:4700`"
    } else if looks_remote(path) {
        "; the sources of `send` are local paths. To fetch from a host, use `octopii get`; to copy \
         between hosts, use --from"
    } else {
        ""
    }
}

/// Returns the name under which a source arrives.
pub(super) fn name_of(path: &Path) -> OsString {
    if let Some(name) = path.file_name() {
        return name.to_owned();
    }
    path.canonicalize().unwrap_or_default().file_name().unwrap_or_default().to_owned()
}

/// Fails if two sources have one name. At a peer that replaces, the second would destroy the first.
/// `identify` returns the same for two paths of one file.
pub(super) fn check_names_differ(
    items: &[Item],
    identify: &dyn Fn(&Path) -> io::Result<PathBuf>,
) -> Result<(), Failure> {
    let mut known = BTreeMap::new();
    for Item { path, .. } in items.iter().filter(|item| !matches!(item.kind, ItemKind::Unusable(_)))
    {
        let name = name_of(path);
        let real = |path| identify(path).map_err(|e| Failure::at(path, e));
        if let Some(other) = known.insert(name.clone(), path)
            && real(other)? != real(path)?
        {
            return Err(Failure::failed(format!(
                "{} and {} would both arrive as {}: rename one, or send their parent directories",
                display_path(other),
                display_path(path),
                display_path(Path::new(&name)),
            )));
        }
    }
    Ok(())
}
