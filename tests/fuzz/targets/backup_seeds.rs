//! Writes frames of each kind to a directory, as the initial input of the fuzzer.

use std::path::PathBuf;

use octopii_rpc::{Bincode, Codec};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: backup-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let entry = ("bin/run", 1u32, 0o555u32, 4u64, [7u8; 32], (1_800_000_000i64, 5u32));
    let parts = Bincode::encode(&(3u64, (1u32, entry, None::<()>), (2u32, "data"), 3u32))?;

    let mut frames = Vec::new();
    for (kind, content) in [(1, &b"state"[..]), (2, b"cluster\n"), (3, &parts), (0, &[0; 4])] {
        frames.push(kind);
        frames.extend((content.len() as u32).to_le_bytes());
        frames.extend(content);
    }
    Ok(std::fs::write(corpus.join("0"), frames)?)
}
