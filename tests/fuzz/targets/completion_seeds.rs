//! Writes command lines and files of ssh to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: completion-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let seeds = [
        "octopii get -e 'ssh -p 2' \"web1:a\\\n$(b) it's!",
        "Host = a \"b\" # c\n",
        "[a]:2222,b ssh-ed25519 KEY\n",
    ];
    for (i, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(i.to_string()), seed)?;
    }
    Ok(())
}
