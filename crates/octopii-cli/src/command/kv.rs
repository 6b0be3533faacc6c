//! `octopii kv`.

#[cfg(target_os = "linux")]
mod claim;
mod delete;
#[cfg(target_os = "linux")]
mod descendants;
mod dump;
mod export;
#[cfg(target_os = "linux")]
pub(crate) mod guard;
#[cfg(target_os = "linux")]
mod holder;
mod import;
mod print;
mod renewal;
mod transaction;
mod watch;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use octopii::kv::KeyRange;
use octopii_ssh::internal::StopSignal;

use self::dump::MAX_VALUE;
use crate::args::{KvCommand, Targeted};
use crate::context::CommandContext;
use crate::exit::{Failure, FailureKind, forbid};
use crate::files::read_limited;
use crate::output::log::ADVICE;
use crate::output::{Output, display_name};

pub(crate) async fn run(cx: &mut CommandContext, args: Targeted<KvCommand>) -> Result<(), Failure> {
    let client = args.target.client(cx)?;
    let kv = &client.kv();
    let output = cx.output;
    let missing = |key: &OsString| {
        Failure::new(
            FailureKind::NoSuchKey,
            format!("no such key: {}", display_name(key.as_bytes())),
        )
    };
    refuse_empty_name(&args.command)?;
    let keeps_running = matches!(
        args.command,
        KvCommand::Watch { .. } | KvCommand::Lock { .. } | KvCommand::Hold { .. }
    );
    if keeps_running {
        renewal::follow(&cx.runtime, &client, args.target.identity.as_deref());
    }
    match args.command {
        KvCommand::Get { key, raw } => {
            let (revision, entry) = kv.entry(key.as_bytes()).await?;
            let entry = entry.ok_or_else(|| missing(&key))?;
            output.binary(
                &entry.value,
                if raw { "" } else { "\n" },
                &print::entry(revision, &entry),
            );
        }
        KvCommand::Put { key, value, file, if_revision, ttl } => {
            let value =
                value.map_or_else(|| read_value(file.as_deref()), |value| Ok(value.into_vec()))?;
            put(kv, output, key.as_bytes(), value, if_revision, ttl).await?;
        }
        KvCommand::Del { key, prefix: true, yes } => {
            delete::run(kv, output, key.as_bytes(), yes).await?;
        }
        KvCommand::Del { key, prefix: false, .. } => {
            let (revision, previous) = kv.delete_with_revision(key.as_bytes()).await?;
            let previous = previous.ok_or_else(|| missing(&key))?;
            let object = print::object(revision, key.as_bytes(), "previous", Some(&previous));
            output.result("ok", &object);
        }
        KvCommand::List { prefix, keys, limit, with_revision } => {
            let range = KeyRange::prefix(prefix.text()?.as_bytes());
            let limit = limit.unwrap_or(usize::MAX);
            let mut list = if keys {
                kv.list_keys(range, limit).await?
            } else {
                kv.list_first(range, limit).await?
            };
            if with_revision {
                print::revision(output, list.revision());
            }
            while output.is_open()
                && let Some(entry) = list.next().await.transpose()?
            {
                let revision = list.revision();
                let key = &entry.key;
                output.escaped(
                    || print::line(key, (!keys).then_some(&entry.value)),
                    || {
                        if keys {
                            print::key(revision, key)
                        } else {
                            print::entry(revision, &entry)
                        }
                    },
                );
            }
        }
        KvCommand::Watch { prefix, exact, from, count, mut command } => {
            let is_after_dashes = !command.is_empty();
            let key = prefix.or_only_word(&mut command, exact)?;
            if is_after_dashes && command.is_empty() && Path::new(&key).is_file() {
                tracing::warn!(
                    target: ADVICE,
                    "{key:?} is treated as the key prefix: to run it as a command, put a prefix \
                     before the `--`"
                );
            }
            let key = key.into_vec();
            let count = count.unwrap_or(u64::MAX);
            let keys = if exact { KeyRange::key(key) } else { KeyRange::prefix(key) };
            if !command.is_empty() {
                forbid(
                    from.is_some(),
                    "--from does not work with a command after `--`, because that command always \
                     runs once when the watch starts: leave out --from",
                )?;
                return watch::run(kv, keys, &command, count).await;
            }
            print_changes(kv, output, keys, from, count).await?;
        }
        KvCommand::Export { prefix } => export::run(kv, output, prefix.text()?.as_bytes()).await?,
        KvCommand::Import { file } => import::run(&client, output, file.as_deref()).await?,
        KvCommand::Txn { words } => transaction::run(kv, output, &words).await?,
        #[cfg(target_os = "linux")]
        KvCommand::Lock { name, value, ttl, wait, command } => {
            let value = value.unwrap_or_default();
            let claiming = claim::KeyClaim::lock(kv, &name, value.as_bytes(), ttl, wait);
            holder::run(&client, "lock", pin!(claiming), ttl, &command).await?;
        }
        #[cfg(target_os = "linux")]
        KvCommand::Hold { key, value, ttl, command } => {
            let claiming = claim::KeyClaim::key(kv, key.into_vec(), value.into_vec(), ttl);
            holder::run(&client, "key", pin!(claiming), ttl, &command).await?;
        }
        #[cfg(not(target_os = "linux"))]
        KvCommand::Lock { .. } | KvCommand::Hold { .. } => {
            return Err(Failure::failed(
                "`kv lock` and `kv hold` work only on Linux, because other systems cannot kill \
                 all processes of a command that has lost its lock or key: use Linux, or acquire \
                 a lock or a lease with the library or over HTTP",
            ));
        }
    }
    Ok(())
}

fn refuse_empty_name(command: &KvCommand) -> Result<(), Failure> {
    let is_empty = match command {
        KvCommand::Put { key, .. } | KvCommand::Hold { key, .. } => key.is_empty(),
        KvCommand::Lock { name, .. } => name.is_empty(),
        _ => false,
    };
    if is_empty {
        return Err(Failure::failed("the key or lock name is empty: check for an unset variable"));
    }
    Ok(())
}

/// Prints the changes of `count` revisions, from the revision `from` or from now on.
async fn print_changes(
    kv: &octopii::Kv,
    output: Output,
    keys: KeyRange,
    from: Option<u64>,
    count: u64,
) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    // This also reports an unreachable cluster, for which a watch would wait.
    let now = kv.revision().await?;
    let from = from.unwrap_or(now + 1);
    if from > now + 1 {
        tracing::warn!(
            target: ADVICE,
            "the store is only at revision {now}, so the watch prints nothing until the store \
             reaches revision {from}"
        );
    }
    stop.end(pin!(watch::print(kv.watch(keys).from(from).await?, output, count))).await?;
    Ok(())
}

async fn put(
    kv: &octopii::Kv,
    output: Output,
    key: &[u8],
    value: Vec<u8>,
    if_revision: Option<u64>,
    ttl: Option<Duration>,
) -> Result<(), Failure> {
    let lease = match ttl {
        Some(ttl) => Some(kv.lease(ttl).await?),
        None => None,
    };
    let mut transaction = match &lease {
        Some(lease) => kv.transaction().get(key).put_leased(key, value, lease.id()),
        None => kv.transaction().get(key).put(key, value),
    };
    if let Some(revision) = if_revision {
        transaction = transaction.when_revision(key, revision).otherwise().get(key);
    }
    let mut done = transaction.commit().await?;
    let unmet = match done.entries.pop().flatten() {
        previous if done.succeeded => {
            let previous = previous.map(|entry| entry.value);
            output
                .result("ok", &print::object(done.revision, key, "previous", previous.as_deref()));
            return Ok(());
        }
        Some(entry) => format!("not set: the key was changed at revision {}", entry.modified),
        None => "not set: the key does not exist".to_owned(),
    };
    Err(Failure::new(FailureKind::ConditionFailed, unmet))
}

fn read_value(file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    if file.is_none() && io::stdin().is_terminal() {
        return Err(Failure::failed("give a value, --file PATH, or a pipe"));
    }
    let source = file.unwrap_or(Path::new("standard input")).display();
    let value = read_limited(file, MAX_VALUE)
        .map_err(|e| Failure::failed(format!("cannot read {source}: {e}")))?;
    // A program that has failed leaves an empty pipe or file, and a missing argument looks alike.
    if value.is_empty() {
        return Err(Failure::failed(format!(
            "{source} is empty, so the key was not set: for an empty value, give the argument ''"
        )));
    }
    if value.len() > MAX_VALUE {
        return Err(Failure::failed(format!(
            "{source} is too large for a value: copy it with `octopii send`"
        )));
    }
    Ok(value)
}
