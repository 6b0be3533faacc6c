//! Tests of the steps with which an operator repairs a cluster, with a store that is slow to copy
//! or hardly fits.

use std::path::Path;
use std::sync::Arc;

use octopii::OctopiiNode;
use octopii::kv::WatchError;
use octopii::vfs::{RealVfs, Vfs, VfsLayer};
use octopii_testkit::{eventually, simulated};

use crate::fixture;

const VALUE_BYTES: usize = 100_000;

async fn fill(node: &OctopiiNode, keys: usize) {
    for key in 0..keys {
        node.kv().put(key.to_string(), vec![7; VALUE_BYTES]).await.unwrap();
    }
}

/// A disk that always has this many bytes free.
#[derive(Debug)]
struct FreeSpace(u64);

impl VfsLayer for FreeSpace {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> std::io::Result<u64> {
        Ok(self.0)
    }
}

/// Beside the 16 MiB of the log, the import of a file needs twice its size.
#[simulated]
async fn repair_needs_no_room_for_the_whole_snapshot_file() {
    let cluster = fixture::cluster(2).await;
    fill(&cluster[0], 60).await;
    // This writes a checkpoint, which the small disk would not permit.
    drop(cluster[1].backup().await.unwrap());
    cluster[1].shutdown().await;

    let config = cluster.configs()[1].clone();
    let request = config.data_dir.join("state/repair");
    std::fs::write(&request, "").unwrap();
    let builder = fixture::builder(config).vfs(Arc::new(FreeSpace(24 << 20)));
    let repaired = builder.start(&fixture::runtime()).await.unwrap();

    assert!(!request.exists());
    for key in 0..60 {
        let value = eventually("a read", async || repaired.kv().get(key.to_string()).await).await;
        assert_eq!(value.map(|value| value.len()), Some(VALUE_BYTES));
    }

    // The history has stayed behind, to save space.
    let latest = repaired.kv().revision().await.unwrap();
    let change = repaired.kv().watch("").from(latest).await.unwrap().next().await;
    assert!(matches!(change, Some(Err(WatchError::Compacted { .. }))), "{change:?}");
}
