//! A test that cuts a node off, and checks what the application sees.
//! `cargo run --example partition_test`
//!
//! In your own crate, mark such a function with `#[tokio::test]`.

use std::error::Error;

use octopii::{OctopiiNode, OctopiiRuntime, Status, testing};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let cluster = testing::cluster(3, &OctopiiRuntime::new(2)).await?;
    let (lonely, other) = (&cluster[0], &cluster[1]);
    set_limit(lonely, "100").await?;

    testing::partition([lonely], cluster.iter());
    // The other two nodes are a majority. If the lonely node was their leader, they elect a new
    // one.
    set_limit(other, "200").await?;
    // The lonely node fails instead of returning the old value.
    let status = lonely.kv().get("limit").await.expect_err("a read needs a majority");
    println!("while it is cut off: {status}");

    testing::heal(cluster.iter());
    set_limit(lonely, "300").await?;
    assert_eq!(other.kv().get("limit").await?.as_deref(), Some(&b"300"[..]));
    println!("after the repair, it writes again");
    cluster.shutdown().await;
    Ok(())
}

/// The code under test. A put can fail during an election, and repeating this one does no harm.
async fn set_limit(node: &OctopiiNode, limit: &str) -> Result<u64, Status> {
    let mut attempts = 1;
    loop {
        match node.kv().put("limit", limit).await {
            Err(status)
                if attempts < 5
                    && (status.code.is_retryable() || status.code.is_outcome_unknown()) =>
            {
                attempts += 1;
            }
            outcome => return outcome,
        }
    }
}
