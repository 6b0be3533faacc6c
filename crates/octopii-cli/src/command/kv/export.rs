//! `octopii kv export`.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;

use octopii::Kv;
use octopii::kv::{KeyRange, List};
use serde_json::json;

use super::print;
use crate::exit::Failure;
use crate::output::log::ADVICE;
use crate::output::{Output, counted, escape_json, make_stdout_private};

pub(super) async fn run(kv: &Kv, output: Output, prefix: &[u8]) -> Result<(), Failure> {
    make_stdout_private()?;
    match write(kv.list(KeyRange::prefix(prefix)).await?, output.aside(true)).await {
        // A reader that has seen enough, as in `octopii … | head`, is no error.
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(e) => Err(Failure::failed(format!("the export is incomplete, so repeat it: {e}"))),
        Ok(()) => Ok(()),
    }
}

async fn write(mut list: List, report: Output) -> io::Result<()> {
    // The buffer of `io::stdout` would write whole lines.
    let mut out =
        BufWriter::with_capacity(64 << 10, File::from(io::stdout().as_fd().try_clone_to_owned()?));
    let mut exported = 0;
    let mut leased = 0;
    let mut end = "";
    while let Some(entry) =
        list.next().await.transpose().map_err(|status| io::Error::other(status.message))?
    {
        if entry.lease.is_some() {
            leased += 1;
            continue;
        }
        // Each line gets its end only with the next one. An export that fails or is killed thus
        // ends in a cut line, and `import` refuses it.
        let line = escape_json(&print::pair(&entry).to_string());
        out.write_all([end, &line[..line.len() - 1]].concat().as_bytes())?;
        exported += 1;
        end = "}\n";
    }
    // `import` refuses an empty file, because an export that fails at its start leaves one.
    out.write_all(if exported == 0 { b"\n" } else { end.as_bytes() })?;
    let file = out.into_inner()?;
    let revision = list.revision();
    // Some file systems report a full disk only now.
    if file.metadata()?.is_file() {
        file.sync_all()?;
    }
    if exported + leased == 0 {
        tracing::warn!(
            target: ADVICE,
            "no key begins with this prefix: the argument is a literal key prefix, not a pattern \
             or a file name"
        );
    }
    report.result(
        format_args!(
            "{} exported at revision {revision}, {leased} with a lease left out",
            counted(exported, "key")
        ),
        &json!({ "revision": revision, "exported": exported, "leased": leased }),
    );
    Ok(())
}
