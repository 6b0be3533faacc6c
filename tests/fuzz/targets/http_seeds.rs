//! Writes the initial inputs of the target `http` into a directory.

fn main() -> std::io::Result<()> {
    let dir = std::path::PathBuf::from(std::env::args_os().nth(1).expect("usage: http-seeds DIR"));
    let mut seeds = octopii_http::internal::fuzzing::SEEDS.iter().enumerate();
    seeds.try_for_each(|(n, seed)| std::fs::write(dir.join(format!("seed-{n}")), seed))
}
