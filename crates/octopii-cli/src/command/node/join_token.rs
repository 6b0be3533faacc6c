//! The token of `octopii node --join`.

use std::io;
use std::path::Path;

use octopii::identity::JoinToken;
use octopii::internal::describe_content;

use crate::exit::Failure;
use crate::ticket::read_bounded;

/// Reads a join token from a file, from standard input (`-`) or from `$OCTOPII_JOIN`. Never accepts
/// it on the command line, which every user of the machine can read.
///
/// A node that has joined needs no token. For its `data_dir`, a missing or empty file is therefore
/// no error.
pub(super) fn read_join_token(
    source: Option<&Path>,
    data_dir: &Path,
) -> Result<Option<JoinToken>, Failure> {
    const LIMIT: usize = JoinToken::MAX_TEXT + 64;
    let (origin, text) = match source {
        Some(path) if path.as_os_str().as_encoded_bytes().starts_with(b"octopii-join-") => {
            return Err(Failure::failed(
                "every user of this machine can read a join token on the command line: use --join \
                 FILE, use --join - to read the token from standard input, or set OCTOPII_JOIN. \
                 Revoke this token if other people use the machine",
            ));
        }
        Some(path) if path.as_os_str() == "-" => {
            (Path::new("standard input"), read_bounded(None, LIMIT))
        }
        Some(path) => (path, read_bounded(Some(path), LIMIT)),
        None => match std::env::var("OCTOPII_JOIN") {
            Ok(text) if !text.is_empty() => (Path::new("OCTOPII_JOIN"), Ok(text)),
            _ => return Ok(None),
        },
    };
    let is_gone = text
        .as_ref()
        .map_or_else(|e| e.kind() == io::ErrorKind::NotFound, |text| text.trim().is_empty());
    if is_gone && data_dir.join("identity.pem").exists() {
        return Ok(None);
    }
    let origin = origin.display();
    let text =
        text.map_err(|e| Failure::failed(format!("cannot read the token from {origin}: {e}")))?;
    // Mail programs and terminals break long lines.
    text.split_whitespace().collect::<String>().parse().map(Some).map_err(
        |e| match describe_content(text.trim().as_bytes()) {
            Some(found) if !text.contains("octopii-join-") => {
                Failure::failed(format!("{origin} seems to be {found}: {e}"))
            }
            _ => Failure::failed(e),
        },
    )
}
