//! Exchanges the types of a method with the peer, once per connection and response type.

use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::internal::RUNS_OLDER_VERSION;
use octopii_transport::{Connection, StreamKind};

use super::Client;
use super::attempt::CallAttempt;
use super::prepared::PreparedCall;
use super::typed::TypeVersions;
use super::typed::{AgreementCache, TypeAgreement, only_bincode};
use crate::evolution::MethodTypes;
use crate::reflection::{EXTENSIBLE, Layout, ProbeFn, TYPES, align_arguments};
use crate::wire::body::{MAX_LAYOUT, ReaderId};
use crate::{Bincode, Code, Codec, Encoding, MethodInfo, ResponseMetadata, Status};

impl Client {
    /// Returns whether the types of a call need a check. JSON contains its types, and consensus has
    /// its own formats.
    pub(super) fn checks(&self, encoding: Encoding) -> bool {
        encoding == Encoding::Native && self.kind == StreamKind::Rpc && !self.has_same_types
    }

    pub(super) fn versions(&self, response: ProbeFn) -> TypeVersions {
        TypeVersions {
            request: self.declared.map(|types| types.request.probe as usize),
            response: response as usize,
            is_extensible: self.declared.is_some_and(|types| types.is_extensible),
        }
    }

    /// Returns the terms of a method on this connection, and prepares the call for them.
    pub(super) async fn agree(
        &self,
        connection: &Connection,
        method: &str,
        response: ProbeFn,
        prepared: &PreparedCall,
    ) -> Result<Arc<TypeAgreement>, Status> {
        let uncached = AgreementCache::default();
        let agreements = connection.attached().unwrap_or(&uncached);
        let agreement = match agreements.known(method, self.versions(response), Arc::clone) {
            Some(agreement) => agreement,
            None => {
                let received = ResponseMetadata::new();
                let exchange =
                    TypeExchange { client: self, connection, method, prepared, received };
                let cell = agreements.cell(method, self.versions(response));
                Arc::clone(Box::pin(cell.get_or_try_init(|| exchange.agree(response))).await?)
            }
        };
        prepared.set_terms(agreement.reader, agreement.is_extensible);
        Ok(agreement)
    }
}

/// Asks a server for the types of one method, and compares them with those of the caller.
struct TypeExchange<'a> {
    client: &'a Client,
    connection: &'a Connection,
    method: &'a str,
    prepared: &'a PreparedCall,
    /// The metadata of the peer's answer.
    received: ResponseMetadata,
}

impl TypeExchange<'_> {
    async fn agree(&self, response: ProbeFn) -> Result<Arc<TypeAgreement>, Status> {
        let (layout, needs_names) = Layout::explore(response);
        let described = Some(Bincode::encode(&layout)?).filter(|bytes| bytes.len() <= MAX_LAYOUT);
        let request = (self.method, described.unwrap_or_default());
        let (mut schema, reader) = match self.ask(&request).await? {
            Some(types) => types,
            // The layout can exceed the server's limit for requests.
            None => self.ask(&(self.method, Vec::new())).await?.unwrap_or_default(),
        };

        let mismatch =
            schema.as_ref().and_then(|schema| self.mismatch(&layout, schema, reader.is_some()));
        let refusal = match mismatch {
            Some(message) => Some(Status::new(Code::InvalidArgument, message)),
            // An unknown method reports its own error.
            None if needs_names && reader.is_none() && schema.is_some() => {
                Some(only_bincode(&format!(
                    "{:?} was not called, because bincode cannot represent its response type",
                    self.method
                )))
            }
            None => None,
        };

        // Only a self-describing request can change its number of arguments.
        let other_arguments = match &mut schema {
            Some(schema) if reader.is_some() => self.other_arguments(schema),
            _ => None,
        };
        let older_request = schema.as_ref().and_then(|schema| self.older_request(schema));
        let is_extensible = self.received.get().get(EXTENSIBLE).is_some();
        Ok(Arc::new(TypeAgreement {
            schema,
            reader,
            refusal,
            older_request,
            other_arguments,
            is_extensible,
        }))
    }

    /// Returns why the `own` response type can read the method's neither from bincode nor with
    /// names.
    fn mismatch(&self, own: &Layout, schema: &MethodInfo, has_names: bool) -> Option<String> {
        let mut mismatch = own.compare(schema).err()?;
        if has_names
            && let Some(types) = self.client.declared
            && let Some(written) = Layout::of_peer(schema, schema.response)
        {
            mismatch = own.reads(&written, types.is_extensible).err()?;
        }
        Some(mismatch.message(schema))
    }

    /// Aligns the arguments in `schema` with the own ones. Returns the peer's number of arguments
    /// if it differs.
    fn other_arguments(&self, schema: &mut MethodInfo) -> Option<(usize, &'static MethodTypes)> {
        let types = self.client.declared?;
        let count = align_arguments(schema, types.arguments, types.request.probe)?;
        Some((count, types))
    }

    fn older_request(&self, schema: &MethodInfo) -> Option<(Layout, &'static MethodTypes)> {
        let types = self.client.declared?;
        let read = Layout::of_peer(schema, schema.request)?;
        let is_older = read.reads(&Layout::of(types.request.probe), true) == Ok(true);
        is_older.then_some((read, types))
    }

    /// Calls [`TYPES`]. Returns `None` if the peer refuses this request.
    async fn ask(
        &self,
        request: &(&str, Vec<u8>),
    ) -> Result<Option<(Option<MethodInfo>, Option<ReaderId>)>, Status> {
        let method = TYPES;
        let request = &Bytes::from(Bincode::encode(request)?);
        let mut prepared = self.prepared.preceding();
        prepared.options.response_metadata = Some(self.received.clone());
        let prepared = &prepared;
        let call = CallAttempt { client: self.client, method, request, prepared, types: None };
        let cause = match call.in_turn(self.connection, false).await {
            Ok(body) => match Bincode::decode(&body) {
                Ok(answer) => return Ok(Some(answer)),
                Err(e) => e.to_string(),
            },
            Err(status) if status.code.is_retryable() => return Err(status),
            Err(status) if status.code.is_outcome_unknown() => status.to_string(),
            // Without the check, the handler could run with another value.
            Err(status) if status.code == Code::Unimplemented => {
                let method = self.method;
                let message = format!("{method:?} was not called: the server {RUNS_OLDER_VERSION}");
                return Err(Status::new(Code::Unimplemented, message));
            }
            Err(_) => return Ok(None),
        };
        let message = format!(
            "{:?} was not called, because the server's description of its types did not arrive: \
             {cause}",
            self.method
        );
        Err(Status::new(Code::Unavailable, message))
    }
}
