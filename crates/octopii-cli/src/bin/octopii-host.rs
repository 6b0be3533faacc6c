//! The small program that the command uploads to ssh hosts. It can only do `octopii remote`, so the
//! linker leaves out consensus, HTTP and the command line.

fn main() -> std::process::ExitCode {
    octopii_cli::run_on_host()
}
