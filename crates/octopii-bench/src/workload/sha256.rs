//! SHA-256 on one core, compared with OpenSSL.

use std::hint::black_box;
use std::process::Command;
use std::time::Instant;

use octopii_bench::Outcome;
use octopii_bench::report::{compare, head};
use octopii_sha256::internal::Sha256;

const MIB: usize = 1 << 20;
const MIB_PER_ROUND: u32 = 256;

pub(crate) fn measure(rounds: usize) -> Outcome<()> {
    head("SHA-256 on one core, with OpenSSL as the reference", "MiB/s");
    compare("small files", rounds, openssl_rate, || Ok(rate(Sha256::new(), 7)))?;
    compare("resumable files", rounds, openssl_rate, || Ok(rate(Sha256::resumable(), 7)))?;
    compare("their holes", rounds, openssl_rate, || Ok(rate(Sha256::resumable(), 0)))
}

fn rate(mut hasher: Sha256, byte: u8) -> f64 {
    let block = vec![byte; MIB];
    let begun = Instant::now();
    for _ in 0..MIB_PER_ROUND {
        hasher.update(black_box(&block));
    }
    black_box(hasher.digest());
    f64::from(MIB_PER_ROUND) / begun.elapsed().as_secs_f64()
}

fn openssl_rate() -> Outcome<f64> {
    let line = format!("speed -mr -elapsed -seconds 1 -bytes {MIB} sha256");
    let printed =
        String::from_utf8(Command::new("openssl").args(line.split(' ')).output()?.stdout)?;
    // The result has the form `+F:6:sha256:BYTES_PER_SECOND`.
    let (_, rate) = printed.rsplit_once(":sha256:").ok_or("openssl has printed no rate")?;
    Ok(rate.trim().parse::<f64>()? / MIB as f64)
}
