//! The `octopii` command.

fn main() -> std::process::ExitCode {
    octopii_cli::run_command()
}
