//! The commands of a replicated type, from a client.

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_rpc::internal::find_lost_field;
use octopii_rpc::{Code, Codec, CodecError, SelfDescribing, Status};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::definition::Replicated;
use super::encoding::decode;
use super::error::EncodingError;
use super::machine::CommandEnvelope;
use super::schema::TypeDescription;
use super::schema::{self, Schema};
use super::state::typed_reply;
use crate::client::Client;
use crate::client::commands::CommandKind;
use crate::client::failover::RetryRule;
use crate::service::commands::AGREED_TYPES;

/// Returns the part of a self-describing command that its type keeps.
type Reencode = fn(&[u8]) -> Result<Vec<u8>, CodecError>;

impl Client {
    /// Proposes a command to a cluster that replicates a `T`, and returns its reply. The guarantees
    /// are those of [`propose`](Self::propose).
    ///
    /// The client can have older or newer types than the members, but needs the same
    /// [`Replicated::VERSION`]. A command with a variant that the cluster lacks, or with a value in
    /// such a field, fails with [`Code::FailedPrecondition`]. Unknown fields of the reply are
    /// skipped. [`Code::DataLoss`] means that the command was applied, but its reply is unreadable.
    ///
    /// Inside tagged and untagged enums and flattened structs, a new field needs
    /// `skip_serializing_if`, and unknown fields are not skipped.
    pub async fn propose_command<T: Replicated>(
        &self,
        command: T::Command,
    ) -> Result<T::Reply, Status> {
        let whole = SelfDescribing::encode(&command)?;
        let reencode =
            |bytes: &[u8]| SelfDescribing::encode(&SelfDescribing::decode::<T::Command>(bytes)?);
        let reply = self.propose_named(T::VERSION, &whole, reencode).await?;
        let decoded = typed_reply(&reply).and_then(decode_reply);
        decoded.map_err(|cause| {
            let error = crate::ConsensusError::UnknownReply(cause.to_string());
            Status::new(Code::DataLoss, error.to_string())
        })
    }

    #[compile_once]
    async fn propose_named(
        &self,
        version: u32,
        whole: &[u8],
        reencode: Reencode,
    ) -> Result<Bytes, Status> {
        let end = self.executor().deadline(self.timeout);
        let propose = |value: &[u8]| {
            self.propose_as(
                CommandKind::Typed,
                end,
                CommandEnvelope { version, has_typed_reply: true, value }.encode(),
            )
        };
        let refusal = match propose(whole).await {
            Err(status) if status.code == Code::FailedPrecondition => status,
            answer => return answer,
        };
        // The command may have a new field at its default, which only this side can know.
        let Some(kept) = self.narrow(version, whole, end).await.filter(|kept| kept != whole) else {
            return Err(refusal);
        };
        if let Some(field) = find_lost_field(whole, &kept, reencode)? {
            let message = format!(
                "the cluster does not use the field `{field}` yet: upgrade every member first"
            );
            return Err(Status::new(Code::FailedPrecondition, message));
        }
        propose(&kept).await
    }

    /// Returns a command without the fields that the cluster lacks, if a member describes this
    /// version of the type.
    async fn narrow(&self, version: u32, command: &[u8], end: Instant) -> Option<Vec<u8>> {
        let types =
            self.ask_until(end, AGREED_TYPES, Bytes::new(), RetryRule::ReadOnly).await.ok()?;
        let agreed =
            schema::decode::<Schema>(&types).ok().filter(|agreed| agreed.version == version)?;
        let (kept, _) =
            SelfDescribing::narrow(command, &agreed.command.types, agreed.command.root).ok()?;
        Some(kept)
    }
}

fn decode_reply<R: Serialize + DeserializeOwned>(value: &[u8]) -> Result<R, EncodingError> {
    // Describing a type takes longer than decoding a reply, so only a reply with a loss pays for
    // that.
    decode(value, true).or_else(|_| decode(value, TypeDescription::of::<R>().has_hidden_parts()))
}
