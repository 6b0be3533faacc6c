//! `octopii man-pages`. The pages derive from the arguments, as `--help` does.

use std::path::Path;

use octopii::transfer::display_path;

use crate::args::help;
use crate::exit::Failure;

/// Writes `octopii.1`, `octopii-kv.1`, `octopii-kv-put.1` and so on. Creates `dir` if it is
/// missing.
pub(crate) fn write_man_pages(dir: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(help::command(), dir))
        .map_err(|e| {
            Failure::failed(format!("cannot write man pages to {}: {e}", display_path(dir)))
        })
}
