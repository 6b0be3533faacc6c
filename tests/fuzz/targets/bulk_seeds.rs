//! Writes a message of each kind and a record to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: bulk-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let record = [&[23, 3, 3, 0, 20][..], &[23; 20]].concat();
    let seeds = [
        vec![1; 42],
        vec![2; 4],
        vec![3],
        vec![4; 9],
        vec![5; 10],
        vec![6; 9],
        record,
        vec![23; 16_386],
    ];
    for (i, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), seed)?;
    }
    Ok(())
}
