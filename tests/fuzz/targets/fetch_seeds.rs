//! Writes a message of each kind to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: fetch-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    for (i, message) in octopii_files::internal::fuzzing::fetch_messages().into_iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), message)?;
    }
    Ok(())
}
