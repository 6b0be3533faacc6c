//! Calls and messages of the application.
//!
//! A unary call waits for a full server, and a message for a full queue, so neither may fail. A
//! call with a stream may fail with `ResourceExhausted`, if the load can use up the share of such
//! calls at the server or on the connection.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use octopii::rpc::RpcClient;
use octopii::{Code, Status};

use super::consumers::{CONSUMED, EXPORT, EXPORTED_PARTS, JOIN};
use super::plan::{CHUNK, Route};
use super::world::{Phase, Verdict, World, content, expect_content};

/// Longer than a run, so that no deadline ends a wait.
pub(super) const DEADLINE: Duration = Duration::from_secs(120);

pub(super) const SMALL_REQUEST: usize = 100;

/// One call or message.
pub(super) struct Call<'a> {
    pub(super) world: &'a World,
    pub(super) rpc: &'a RpcClient,
    pub(super) route: Route,
    pub(super) server: SocketAddr,
    pub(super) name: &'a str,
}

impl Call<'_> {
    pub(super) async fn echo(&self, method: &str, len: usize) -> Verdict {
        let request = content(self.name, len);
        let response: Bytes = self.rpc.call(self.server, method, &request, DEADLINE).await?;
        expect_content(&response, &request)
    }

    pub(super) async fn keep_stream_open(&self) -> Verdict {
        let whole = content(self.name, SMALL_REQUEST);
        match self.send_in_two_parts(&whole).await {
            Ok(joined) => expect_content(&joined, &whole),
            Err(status) => self.judge_stream_error(status),
        }
    }

    pub(super) async fn leave_stream_unread(&self) -> Verdict {
        match self.read_export_late().await {
            Ok(found) => expect_content(&found, &content(self.name, CHUNK).repeat(EXPORTED_PARTS)),
            Err(status) => self.judge_stream_error(status),
        }
    }

    pub(super) async fn send_message(&self) -> Verdict {
        let message = Bytes::from(self.name.to_owned());
        self.world.node(self.route.from).peer(self.server).send(message.clone()).await?;
        self.world.acknowledge(self.route.to, Path::new(CONSUMED).join(self.name), message);
        Ok(())
    }

    async fn send_in_two_parts(&self, whole: &Bytes) -> Result<Bytes, Status> {
        let mut upload = self.rpc.client_stream(self.server, JOIN, DEADLINE).await?;
        let mut sent = upload.send(&whole.slice(..10)).await;
        if sent.is_ok() {
            self.world.phases().reached(Phase::Unloaded).await;
            sent = upload.send(&whole.slice(10..)).await;
        }
        // If the server has ended the call, its response has the reason.
        let joined = upload.finish().await?;
        sent.map(|()| joined)
    }

    async fn read_export_late(&self) -> Result<Vec<u8>, Status> {
        let opening = self.rpc.server_stream::<_, Bytes>(self.server, EXPORT, self.name, DEADLINE);
        let mut parts = opening.await?;
        self.world.phases().reached(Phase::Unloaded).await;
        let mut whole = Vec::new();
        while let Some(part) = parts.next().await {
            whole.extend_from_slice(&part?);
        }
        Ok(whole)
    }

    fn judge_stream_error(&self, status: Status) -> Verdict {
        let plan = &self.world.plan;
        let is_overload =
            plan.may_refuse_call_streams(self.route) || plan.may_lack_call_streams(self.route);
        if status.code == Code::ResourceExhausted && is_overload {
            return Ok(());
        }
        Err(status.into())
    }
}
