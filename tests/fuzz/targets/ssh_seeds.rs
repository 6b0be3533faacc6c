//! Writes frames and addresses to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: ssh-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let seeds = [
        "\x01\x03\0abc\x03\x01\0x\x02\x0a\0{\"ping\":1}",
        "ann@web1:~/site",
        "[fe80::1%eth0]:./2024",
    ];
    for (i, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), seed)?;
    }
    Ok(())
}
