//! Writes the initial inputs of the fuzzer to a directory.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    octopii_fuzz::write_seeds(octopii_raft::fuzzing::seeds::proposals())
}
