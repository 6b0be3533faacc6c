//! A stream of requests fills a slow link for the whole load. A file and a call must pass it.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use octopii::OctopiiNode;
use octopii_testkit::{Machine, Uplink};
use tokio::time::sleep;

use super::calls::{DEADLINE, SMALL_REQUEST};
use super::consumers::{ECHO, JOIN};
use super::plan::STORES;
use super::transfers::INBOX_DIR;
use super::world::{Operation, Phase, World, content, expect_content};
use crate::member::PORT;

/// 512 kbit/s, with a queue of a quarter of a second.
pub(super) const UPLINK: Uplink = Uplink { rate: 64_000, queue: 16_000, rival: None };

/// With a quarter of the link, the file takes 4 s.
const FILE: usize = 64_000;

/// The parts of the stream need no memory of the server.
const PART: usize = 4_000;

pub(super) async fn run(machine: &Machine, node: &OctopiiNode, world: &World) {
    let server = machine.lookup(STORES[0], PORT);
    let operation = |kind: &str, must_end_under_load| Operation {
        kind: kind.to_owned(),
        name: kind.to_owned(),
        must_end_under_load,
    };

    let streaming = async {
        let mut upload = node.rpc().client_stream::<_, Bytes>(server, JOIN, DEADLINE).await?;
        let part = content("part", PART);
        let mut parts = 0;
        while world.phase() < Phase::Unloaded {
            upload.send(&part).await?;
            parts += 1;
        }
        expect_content(&upload.finish().await?, &part.repeat(parts))
    };
    let passing = async {
        sleep(Duration::from_secs(1)).await;
        let file = content("file", FILE);
        node.transfer(file.clone(), server).name("beside").await?;
        world.acknowledge(STORES[0], Path::new(INBOX_DIR).join("beside"), file);

        let request = content("call", SMALL_REQUEST);
        let response: Bytes = node.rpc().call(server, ECHO, &request, DEADLINE).await?;
        expect_content(&response, &request)
    };

    world.phases().reached(Phase::Loaded).await;
    tokio::join!(
        biased;
        world.track(operation("a busy stream", false), streaming),
        world.track(operation("the work beside a busy stream", true), passing),
    );
}
