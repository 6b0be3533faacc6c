//! Publishes two versions of a release, lets a follower switch, and undoes the second one.
#![expect(
    clippy::disallowed_methods,
    reason = "the demo stands for other programs that use these files"
)]

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::{DemoCluster, claim_failed};
use crate::exit::Failure;

const SWITCH_LIMIT: Duration = Duration::from_secs(60);

pub(super) async fn show(demo: &DemoCluster) -> Result<(), Failure> {
    let source = demo.cluster.dir.join("index.html");
    let site = demo.cluster.dir.join("site");
    let releases = demo.node.releases();
    let steps = async {
        for page in ["old", "new"] {
            std::fs::write(&source, page.as_bytes()).map_err(|e| Failure::at(&source, e))?;
            let version = releases.put("site", &source).await?.version();
            check(demo, &site, version, page, "is published, and a majority holds it").await?;
        }
        check(demo, &site, releases.undo("site").await?, "old", "is back after an undo").await
    };
    tokio::select! {
        biased;
        ended = Box::pin(steps) => ended,
        Err(error) = releases.follow("site", &site).into_future() => Err(error.into()),
    }
}

async fn check(
    demo: &DemoCluster,
    site: &Path,
    version: u64,
    page: &str,
    how: &str,
) -> Result<(), Failure> {
    demo.node.releases().wait("site", version, SWITCH_LIMIT).await?;
    let path = site.join("current/index.html");
    if std::fs::read(&path).map_err(|e| Failure::at(&path, e))? != page.as_bytes() {
        return Err(claim_failed(format!(
            "the release follower has the content of version {version}"
        )));
    }
    demo.print_checked(
        format_args!("version {version} of a release {how}; a follower has switched to it"),
        &json!({ "event": "release", "version": version }),
    );
    Ok(())
}
