//! Writes a manifest with an entry of each kind to a directory, as the initial input of the fuzzer.

use std::path::PathBuf;

use octopii_rpc::{Bincode, Codec};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: manifest-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let (time, mut manifest) = ((1_800_000_000i64, 5u32), b"OCTOREL1".to_vec());
    for entry in [
        Bincode::encode(&("bin", 0u32, 0o755u32, time))?,
        Bincode::encode(&("bin/run", 1u32, 0o555u32, 9u64, [7u8; 32], time))?,
        Bincode::encode(&("link", 2u32, "/usr/bin", time))?,
    ] {
        manifest.extend((entry.len() as u32).to_le_bytes());
        manifest.extend(entry);
    }
    assert_eq!(octopii_files::internal::releases::parse_manifest(&manifest), Some(3));
    Ok(std::fs::write(corpus.join("0"), manifest)?)
}
