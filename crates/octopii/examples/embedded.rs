//! Sends a file and a message, and shares state, in one service. `cargo run --example embedded`

use octopii::{OctopiiRuntime, testing};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let nodes = testing::cluster(2, &runtime).await?;
        let peer = nodes[0].connect(nodes[1].local_addr()).await?;
        peer.transfer("Cargo.toml").await?;
        let (sent, received) = tokio::join!(peer.send("hello"), nodes[1].next_message());
        sent?;
        let (_, message) = received.ok_or("the node has shut down")?;
        nodes[0].kv().put("greeting", message).await?;
        println!("{:?}", nodes[1].kv().get("greeting").await?);
        nodes.shutdown().await;
        Ok(())
    })
}
