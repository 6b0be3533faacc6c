//! Keeps a directory in sync on several nodes. `cargo run --example sync_directory`

use octopii::{OctopiiNode, OctopiiRuntime, testing};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let nodes = testing::cluster(3, &runtime).await?;
        let peers = nodes[1..].iter().map(OctopiiNode::local_addr);
        // The second call sends only the changes.
        for _ in 0..2 {
            for (peer, outcome) in
                nodes[0].transfer_to_all("crates/octopii/src", peers.clone()).await
            {
                println!("{peer}: {} bytes of changes", outcome?.bytes);
            }
        }
        nodes.shutdown().await;
        Ok(())
    })
}
