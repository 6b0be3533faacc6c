//! `octopii kv del --prefix`.

use std::io::{self, IsTerminal};

use octopii::Kv;
use octopii::kv::KeyRange;
use serde_json::json;

use crate::exit::Failure;
use crate::output::log::STDERR;
use crate::output::{Output, counted};

pub(super) async fn run(kv: &Kv, output: Output, prefix: &[u8], is_confirmed: bool) -> Result<(), Failure> {
    if prefix.is_empty() && !is_confirmed && io::stdin().is_terminal() && io::stderr().is_terminal() {
        confirm()?;
    }
    let done = kv.delete_range(KeyRange::prefix(prefix)).await?;
    let steps = if done.steps > 1 { format!(" in {} steps", done.steps) } else { String::new() };
    output.result(
        format_args!("{} removed{steps}", counted(done.deleted, "key")),
        &json!({ "revision": done.revision, "deleted": done.deleted, "steps": done.steps }),
    );
    Ok(())
}

/// An empty prefix is often a shell variable that is not set.
fn confirm() -> Result<(), Failure> {
    STDERR.push(b"The prefix is empty. Remove all keys of the store? [y/N] ");
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|e| Failure::failed(format!("cannot read the answer: {e}")))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::failed("nothing was removed: give a prefix, or confirm with --yes")),
    }
}
