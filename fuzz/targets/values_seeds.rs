//! Writes a value of each kind to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: values-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    for (i, value) in ["250ms", "1h 30m", "1.5d", "4_096", "1.5G", "64 MiB/s", "10MB", "a, b\nc"].iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), value)?;
    }
    Ok(())
}
