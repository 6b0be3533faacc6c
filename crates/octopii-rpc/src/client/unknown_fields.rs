//! Reads a response with fields that the caller does not know.
//!
//! A server removes such fields if the description of the caller's type shows their absence. It
//! cannot inside a tagged enum or a flattened struct. The caller then finds out what it keeps, and
//! asks whether that suffices, unless the server has said that its service is extensible.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use octopii_transport::Address;
use octopii_transport::internal::time_on_slow_link;

use super::options::CallOptions;
use super::prepared::PreparedCall;
use super::{Client, malformed};
use crate::codec::SelfDescribing;
use crate::codec::{Bincode, Codec, CodecError};
use crate::evolution::MethodTypes;
use crate::reflection::KEEPS;
use crate::status::{Code, Status};
use crate::wire::body::{marked, unmarked};
use crate::wire::metadata::Metadata;

/// Longest wait for the answer after the upload, also in a stream with a far deadline.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct UnknownFieldFallback {
    client: Client,
    types: &'static MethodTypes,
    server: Address,
    method: String,
    metadata: Metadata,
    /// Whether the server has said so, with its types or in an earlier answer.
    is_extensible: Arc<AtomicBool>,
    end: tokio::time::Instant,
}

impl UnknownFieldFallback {
    /// Returns `None` unless the call belongs to a service, and can have self-describing responses.
    pub(super) fn new(
        client: &Client,
        server: &Address,
        method: &str,
        prepared: &PreparedCall,
    ) -> Option<Box<Self>> {
        let types = client.declared?;
        prepared.reader()?;
        let metadata = prepared.options.metadata.clone();
        Some(Box::new(Self {
            client: client.clone(),
            types,
            server: server.clone(),
            method: method.to_owned(),
            metadata,
            is_extensible: Arc::new(prepared.is_extensible.load(Relaxed).into()),
            end: prepared.end,
        }))
    }

    /// Takes a `body` that has failed to decode with `error`, and returns it without its unknown
    /// fields.
    pub(super) fn reduce(
        self,
        body: Bytes,
        error: CodecError,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        Box::pin(async move {
            let whole = unmarked(&body).ok_or_else(|| malformed(&error))?;
            let kept = (self.types.response.reencode)(whole).map_err(|error| malformed(&error))?;
            if self.is_extensible.load(Relaxed) && SelfDescribing::contains(whole, &kept) {
                return Ok(marked(&kept));
            }
            let question = Bincode::encode(&(&self.method, whole, &kept))
                .map_err(|error| malformed(&error))?;
            let left = self.end.saturating_duration_since(self.client.endpoint.executor().now());
            let patience = PATIENCE + time_on_slow_link(question.len());
            let options = CallOptions::new(left.min(patience)).metadata(self.metadata);
            let is_extensible = match self
                .client
                .call_raw(self.server, KEEPS, question.into(), options.idempotent())
                .await
            {
                Ok(answer) => Bincode::decode(&answer) == Ok(true),
                Err(loss) if loss.code == Code::DataLoss => return Err(loss),
                // Without the word of the server, that of the caller counts.
                Err(silence) if self.types.may_skip(whole, &kept) => {
                    silence.code == Code::Unimplemented
                }
                Err(silence) if silence.code == Code::Unimplemented => {
                    return Err(malformed(&error));
                }
                Err(silence) => {
                    let cause = format!(
                        "{error}. The caller tried to ask the server whether this mismatch is safe \
                         to ignore, but that request failed ({silence})"
                    );
                    return Err(Status::new(
                        Code::DataLoss,
                        format!(
                            "the handler has run, but its response does not fit the caller's \
                             type: {cause}"
                        ),
                    ));
                }
            };
            self.is_extensible.store(is_extensible, Relaxed);
            Ok(marked(&kept))
        })
    }
}
