//! Writes paths with filter rules to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: filter-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let seeds = [
        "a/b.o\n+ /a/***\n-! */\nhide,p [![:digit:]a-c]?\\*\n",
        "src/x\n:ne- .rules\n!\n-/ **/x\n# comment\n",
        "x\nmerge,w rules\n",
    ];
    for (i, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), seed)?;
    }
    Ok(())
}
