//! A steady writer beside other work. It needs a network namespace, and so a process of its own.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii::{Client, OctopiiRuntime};
use octopii_bench::Outcome;
use octopii_transport::Identity;

use super::etcd;
use super::load::Load;

/// With so many clients, a slow put does not hold back the later ones.
const STEADY: Load =
    Load { clients: 64, value: Some(100), limit: Some(100.0), keys: 1000, in_turn: false };

/// Puts keys until the standard input ends, and prints their p99 or the first error. `target` is
/// the address of a member, behind `https://` for etcd. The certificates are in the working
/// directory.
pub(crate) fn run(target: &str) -> Outcome<()> {
    let input = Arc::new(std::thread::spawn(|| std::io::stdin().read_line(&mut String::new())));
    let (runtime, goes_on) = (OctopiiRuntime::new(1), move |_| !input.is_finished());
    let speed = runtime.block_on(async {
        if let Some(member) = target.strip_prefix("https://") {
            let member = member.parse()?;
            let store = etcd::connect(member, member, etcd::client_config(Path::new("."))?).await?;
            return STEADY.run_while(&store, goes_on).await;
        }
        let identity = Identity::from_pem(&std::fs::read_to_string("writer.pem")?)?;
        let client = Client::new(
            &runtime,
            &identity,
            [target.parse::<SocketAddr>()?],
            Duration::from_secs(30),
        )?;
        STEADY.run_while(&client.kv(), goes_on).await
    });
    match speed {
        Ok(speed) => print!("{:.0} ms", speed.p99.as_secs_f64() * 1e3),
        Err(error) => print!("a put has failed: {error}"),
    }
    Ok(())
}
