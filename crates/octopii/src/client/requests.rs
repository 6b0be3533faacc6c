//! Sends a request to the nodes that can answer it: any member, the issuing node, or a named node.

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::Address;

use super::failover::{RetryRule, is_for_issuer};
use super::{Client, no_answer};
use crate::service::connect_to_member;

impl Client {
    pub(crate) async fn ask_typed<Req, Resp>(
        &self,
        method: &str,
        request: &Req,
        rule: RetryRule,
    ) -> Result<Resp, Status>
    where
        Req: serde::Serialize,
        Resp: serde::de::DeserializeOwned,
    {
        let request = Bincode::encode(request)?.into();
        let body = match is_for_issuer(method) {
            true => Box::pin(self.ask_issuer(method, request, rule)).await?,
            false => self.ask(method, request, rule).await?,
        };
        Bincode::decode(&body).map_err(|e| Status::new(Code::DataLoss, e.to_string()))
    }

    /// Sends a request that changes nothing to one node only.
    #[compile_once]
    pub(crate) async fn ask_one(
        &self,
        node: &Address,
        method: &str,
        body: Bytes,
    ) -> Result<Bytes, Status> {
        let executor = self.endpoint.executor();
        let end = executor.deadline(self.timeout);
        let connecting = executor.timeout(self.timeout, connect_to_member(&self.endpoint, node));
        let connection = connecting.await.ok_or_else(|| no_answer(node))??;
        self.wait_for_start(&connection, end).await?;
        self.call(&connection, method, body, end, RetryRule::ReadOnly).await
    }
}
