//! Writes a value of each kind to a directory, as initial inputs of the fuzzer.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let corpus = PathBuf::from(std::env::args().nth(1).ok_or("usage: values-seeds DIRECTORY")?);
    std::fs::create_dir_all(&corpus)?;
    let values = ["250ms", "1h 30m", "1.5d", "4_096", "1.5G", "64 MiB/s", "10MB", "a, b\nc"];
    let imports = [
        "{\"key\":\"a\",\"value\":\"ü🐙\"}\r\n{\"key_hex\":\"fe\",\"value_hex\":\"00\",\"lease\":null}\n",
        r#"{"header":{},"kvs":[{"key":"YQ==","mod_revision":2,"value":"MQ==","lease":7},{"key":"/g=="}],"more":false}"#,
    ];
    for (i, value) in values.iter().chain(&imports).enumerate() {
        std::fs::write(corpus.join(i.to_string()), value)?;
    }
    Ok(())
}
