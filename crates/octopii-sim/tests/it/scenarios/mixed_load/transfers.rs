//! Pushes and fetches of the application.
//!
//! A push waits for a full receiver, and a fetch waits for its turn, so neither may fail. Only the
//! slow replica of a quorum may have an error:
//!
//! - `Unfinished`. It must then get its chunk later.
//! - `ReplicaBehind`, if the earlier chunks can have used up `transfer.max_unfinished_memory`.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use octopii::transfer::{AckLevel, Source};
use octopii::{Address, OctopiiNode, TransferError};
use octopii_testkit::Machine;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::consumers::{CONSUMED, REPLICA, SHARED_DIR, SHARED_FILE, shared_content};
use super::names;
use super::plan::{CHUNK, Route, STORES};
use super::world::{GaugeGuard, Phase, Verdict, World, content, create_file, expect_content};

pub(super) const INBOX_DIR: &str = "/data/inbox";

/// One push or fetch.
pub(super) struct Transfer<'a> {
    pub(super) world: &'a World,
    pub(super) machine: &'a Machine,
    pub(super) route: Route,
    pub(super) name: &'a str,
}

/// A chunk that counts as held until the node has dropped its last reference.
struct CountedChunk {
    content: Bytes,
    _held: GaugeGuard,
}

impl AsRef<[u8]> for CountedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

impl Transfer<'_> {
    pub(super) async fn keep_upload_open(&self) -> Verdict {
        let whole = content(self.name, 200);
        let (mut writer, reader) = duplex(whole.len());
        let writing = async {
            writer.write_all(&whole[..100]).await?;
            self.world.phases().reached(Phase::Unloaded).await;
            writer.write_all(&whole[100..]).await?;
            writer.shutdown().await
        };
        let sending = self.node().transfer(Source::stream(reader), self.peer()).name(self.name);
        let (sent, written) = tokio::join!(biased; sending.into_future(), writing);
        sent?;
        written?;
        self.world.acknowledge(self.route.to, self.path_in(INBOX_DIR), whole);
        Ok(())
    }

    pub(super) async fn push_to_consumer(&self, purpose: &str, level: AckLevel) -> Verdict {
        let chunk = content(self.name, CHUNK);
        let sending = self.node().transfer(chunk.clone(), self.peer());
        sending.purpose(purpose).name(self.name).ack(level).await?;
        self.world.acknowledge(self.route.to, self.path_in(CONSUMED), chunk);
        Ok(())
    }

    pub(super) async fn push_file(&self, level: AckLevel) -> Verdict {
        let (source, content) = self.write_source()?;
        let sending = self.node().transfer(source.join("file"), self.peer());
        sending.name(self.name).ack(level).await?;
        self.world.acknowledge(self.route.to, self.path_in(INBOX_DIR), content);
        Ok(())
    }

    pub(super) async fn push_directory(&self) -> Verdict {
        let (source, content) = self.write_source()?;
        let receipt = self.node().transfer(source, self.peer()).await?;
        if !receipt.is_complete() {
            return Err(format!("entries have failed: {:?}", receipt.failures()).into());
        }
        self.world.acknowledge(self.route.to, self.path_in(INBOX_DIR).join("file"), content);
        Ok(())
    }

    pub(super) async fn push_with_quorum(&self, earlier_chunks: usize) -> Verdict {
        let chunk = content(self.name, CHUNK);
        let held = self.world.quorum_chunks.enter();
        let counted = Bytes::from_owner(CountedChunk { content: chunk.clone(), _held: held });
        let replicas = [STORES[0], STORES[1], self.route.to];
        let addresses = replicas.map(|name| names::address(self.machine, &self.world.plan, name));
        let sending = self.node().transfer_to_all(counted, addresses).quorum(2);
        let results = sending.purpose(REPLICA).name(self.name).await;

        let may_be_behind = earlier_chunks >= self.world.plan.limits.unfinished_chunks();
        for (replica, (_, result)) in replicas.into_iter().zip(results) {
            let is_slow = replica == self.route.to;
            match result {
                Ok(_) => {}
                Err(TransferError::Unfinished) if is_slow => {}
                Err(TransferError::ReplicaBehind { .. }) if is_slow && may_be_behind => continue,
                Err(error) => return Err(format!("{replica}: {error}").into()),
            }
            self.world.acknowledge(replica, self.path_in(CONSUMED), chunk.clone());
        }
        Ok(())
    }

    pub(super) async fn fetch_file(&self) -> Verdict {
        let copy = self.path_in("/fetched");
        self.node().fetch(self.peer(), SHARED_FILE, &copy).await?;
        self.world.acknowledge(self.route.from, copy, shared_content(self.route.to));
        Ok(())
    }

    pub(super) async fn fetch_directory(&self) -> Verdict {
        let copy = self.path_in("/fetched");
        self.node().fetch(self.peer(), SHARED_DIR, &copy).await?;
        self.world.acknowledge(self.route.from, copy.join("file"), shared_content(self.route.to));
        Ok(())
    }

    pub(super) async fn fetch_into_stalled_writer(&self) -> Verdict {
        let (writer, mut reader) = duplex(100);
        let mut found = Vec::new();
        let reading = async {
            self.world.phases().reached(Phase::Unloaded).await;
            reader.read_to_end(&mut found).await
        };
        let fetching = self.node().fetch_into(self.peer(), SHARED_FILE, writer);
        let (fetched, read) = tokio::join!(biased; fetching.into_future(), reading);
        fetched?;
        read?;
        expect_content(&found, &shared_content(self.route.to))
    }

    /// Creates a directory with one file. Returns the directory, and the content of the file.
    fn write_source(&self) -> std::io::Result<(PathBuf, Bytes)> {
        let dir = self.path_in("/sources");
        let content = content(self.name, 1000);
        create_file(&*self.machine.vfs(), &dir.join("file"), &content)?;
        Ok((dir, content))
    }

    fn node(&self) -> OctopiiNode {
        self.world.node(self.route.from)
    }

    fn peer(&self) -> Address {
        names::address(self.machine, &self.world.plan, self.route.to)
    }

    fn path_in(&self, dir: &str) -> PathBuf {
        Path::new(dir).join(self.name)
    }
}
