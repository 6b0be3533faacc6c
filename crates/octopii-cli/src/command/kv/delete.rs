//! `octopii kv del --prefix`.

use std::io::{self, IsTerminal};

use octopii::Kv;
use octopii::kv::KeyRange;
use serde_json::json;

use crate::exit::Failure;
use crate::output::{Output, confirm, counted};

pub(super) async fn run(
    kv: &Kv,
    output: Output,
    prefix: &[u8],
    is_confirmed: bool,
) -> Result<(), Failure> {
    // An empty prefix is often a shell variable that is not set.
    if prefix.is_empty() && !is_confirmed {
        let declined = "nothing was removed: give a prefix, or add --yes to remove all keys";
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Err(Failure::failed(format!("the prefix is empty, so {declined}")));
        }
        confirm("The prefix is empty. Remove all keys of the store?", declined)?;
    }
    let done = if prefix.is_empty() {
        kv.delete_all().await?
    } else {
        kv.delete_range(KeyRange::prefix(prefix)).await?
    };
    let steps = if done.steps > 1 { format!(" in {} steps", done.steps) } else { String::new() };
    output.result(
        format_args!("{} removed{steps}", counted(done.deleted, "key")),
        &json!({ "revision": done.revision, "deleted": done.deleted, "steps": done.steps }),
    );
    Ok(())
}
