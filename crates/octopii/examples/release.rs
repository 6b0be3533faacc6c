//! Publishes a directory, and lets another node switch to it. `cargo run --example release`

use octopii::{OctopiiRuntime, testing};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (runtime, site) = (OctopiiRuntime::new(2), tempfile::tempdir()?);
    runtime.block_on(async {
        let nodes = testing::cluster(3, &runtime).await?;
        let published = nodes[0].releases().put("docs", "docs").await?;
        println!(
            "a majority holds version {}, with {} files",
            published.version(),
            published.files()
        );

        // Without `once`, the follower keeps running, and switches to every later version.
        let follower = nodes[2].releases().follow("docs", site.path()).once();
        let follower = follower.check(async |new| {
            new.path().join("README.md").metadata().map(drop).map_err(|e| format!("README.md: {e}"))
        });
        println!("`current` leads to {}", follower.await?.path().display());
        nodes.shutdown().await;
        Ok(())
    })
}
