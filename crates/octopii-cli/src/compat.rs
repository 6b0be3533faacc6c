//! Option values and JSON fields of the release at commit 5af57d0, so that its scripts still work.

use std::str::FromStr;

use octopii::transfer::{Existing, TreeReport};
use serde_json::{Value, json};

/// Value of `recv --existing`. The words `own`, `update` and `fresh` affect only directories.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExistingNames {
    pub(crate) files: Existing,
    pub(crate) directories: Existing,
    pub(crate) is_fresh: bool,
}

impl FromStr for ExistingNames {
    type Err = <Existing as FromStr>::Err;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        let (files, directories) = match word {
            "own" | "fresh" => (Existing::KeepBoth, Existing::KeepBoth),
            "update" => (Existing::KeepBoth, Existing::Replace),
            _ => word.parse().map(|existing| (existing, existing))?,
        };
        Ok(Self { files, directories, is_fresh: word == "fresh" })
    }
}

/// Adds the earlier fields to the result of a sent file.
pub(crate) fn sent_file(mut object: Value) -> Value {
    object["travelled"] = json!(object["sent_bytes"].as_u64().unwrap_or(0));
    object
}

/// Adds the earlier fields to the result of a sent directory.
pub(crate) fn sent_directory(mut object: Value, report: &TreeReport) -> Value {
    object["travelled"] = json!(report.sent_bytes);
    object["bytes_before"] = json!(report.stored_bytes_before);
    object["undone"] = object["failures"].clone();
    received_directory(object, report)
}

/// Adds the earlier field to the result of a received directory. It includes omitted entries.
pub(crate) fn received_directory(mut object: Value, report: &TreeReport) -> Value {
    object["not_done"] = json!(report.failed);
    object
}
