//! Sends a request to the nodes that can answer it: any member, the issuing node, or a named node.

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_rpc::{Bincode, Codec, Status};
use octopii_transport::Address;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::failover::{RetryRule, is_for_issuer};
use super::{Client, no_answer};
use crate::service::{connect_to_member, decode_response};

impl Client {
    pub(crate) async fn ask_typed<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        method: &str,
        request: &Req,
        rule: RetryRule,
    ) -> Result<Resp, Status> {
        let request = Bincode::encode(request)?.into();
        let body = match is_for_issuer(method) {
            true => Box::pin(self.ask_issuer(method, request, rule)).await?,
            false => self.ask(method, request, rule).await?,
        };
        decode_response(&body)
    }

    /// Calls a method without arguments on one node only.
    pub(crate) async fn ask_for<T: DeserializeOwned>(
        &self,
        node: &Address,
        method: &str,
    ) -> Result<T, Status> {
        decode_response(&self.ask_one(node, method, Bytes::new()).await?)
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
