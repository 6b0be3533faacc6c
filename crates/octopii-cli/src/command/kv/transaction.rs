//! `octopii kv txn`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use octopii::Kv;
use octopii::kv::Transaction;
use serde_json::json;

use super::print;
use crate::exit::{Failure, FailureKind};
use crate::output::{Output, display_name};

pub(super) async fn run(kv: &Kv, output: Output, words: &[OsString]) -> Result<(), Failure> {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let invalid = |reason| Failure::failed(format!("{reason}; see `octopii kv txn --help`"));
    let done = parse(kv.transaction(), &words).map_err(invalid)?.commit().await?;
    done.entries
        .iter()
        .flatten()
        .for_each(|entry| output.line(print::line(&entry.key, Some(&entry.value))));
    let entries: Vec<_> = done
        .entries
        .iter()
        .map(|entry| Some(print::entry(done.revision, entry.as_ref()?)))
        .collect();
    output.object(&json!({ "revision": done.revision, "succeeded": done.succeeded, "deleted": done.deleted, "entries": entries }));
    if !done.succeeded {
        return Err(Failure::new(FailureKind::ConditionFailed, "a condition does not hold"));
    }
    output.line("ok");
    Ok(())
}

#[derive(Clone, Copy)]
enum TransactionSection {
    If,
    Then,
    Else,
}

fn parse<'a>(mut steps: Transaction<'a>, words: &[&[u8]]) -> Result<Transaction<'a>, String> {
    use TransactionSection::{Else, If, Then};
    let (mut section, mut words) = match words {
        [b"if", rest @ ..] => (If, rest),
        all => (Then, all),
    };
    loop {
        (section, steps, words) = match (section, words) {
            (If, [b"and", rest @ ..]) => (If, steps, rest),
            (If, [b"value", key, value, rest @ ..]) => (If, steps.when_value(key, *value), rest),
            (If, [b"absent", key, rest @ ..]) => (If, steps.when_absent(key), rest),
            (If, [b"revision", key, number, rest @ ..]) => {
                let number = String::from_utf8_lossy(number);
                (
                    If,
                    steps.when_revision(
                        key,
                        number.parse().map_err(|_| format!("`{number}` is not a revision"))?,
                    ),
                    rest,
                )
            }
            (If, [b"then", rest @ ..]) => (Then, steps, rest),
            (Then, [b"else", rest @ ..]) => (Else, steps.otherwise(), rest),
            (Then | Else, [b"put", key, value, rest @ ..]) => {
                (section, steps.put(key, *value), rest)
            }
            (Then | Else, [b"del", key, rest @ ..]) => (section, steps.delete(key), rest),
            (Then | Else, [b"get", key, rest @ ..]) => (section, steps.get(key), rest),
            (Then | Else, []) => return Ok(steps),
            (If, []) => return Err("`then` is missing after the conditions".to_owned()),
            (If, [word, ..]) => {
                return Err(format!(
                    "the condition that starts at `{}` is unknown or incomplete",
                    display_name(word)
                ));
            }
            (_, [word, ..]) => {
                return Err(format!(
                    "the operation that starts at `{}` is unknown or incomplete",
                    display_name(word)
                ));
            }
        };
    }
}
