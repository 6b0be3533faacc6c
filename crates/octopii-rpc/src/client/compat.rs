//! Fallbacks for servers of earlier releases.

use super::capabilities::ReflectionMethod;
use super::prepared::PreparedCall;
use super::schema::TypeExchange;
use super::typed::{TypeAgreement, only_bincode};
use crate::wire::body::ONLY_BINCODE;
use crate::{Code, MethodInfo, Status, TypeInfo};

impl TypeExchange<'_> {
    /// Gets the description of the method from a server that does not offer `octopii.types`. Calls
    /// to that server use only bincode.
    pub(super) async fn ask_older_server(&self) -> Result<Option<MethodInfo>, Status> {
        Ok(self.ask(ReflectionMethod::Schema, &self.method).await?.flatten())
    }

    /// Returns the refusal of a call whose response type needs names, to a method that knows only
    /// bincode.
    pub(super) fn bincode_refusal(&self, schema: Option<&MethodInfo>) -> Option<Status> {
        // An unknown method reports its own error.
        if schema.is_none() && !self.capabilities.lacks(ReflectionMethod::Schema) {
            return None;
        }
        let method = self.method;
        Some(only_bincode(&format!(
            "{method:?} was not called, because bincode cannot represent its response type"
        )))
    }
}

impl TypeAgreement {
    /// Returns whether a typed method knows only bincode, and has a type that may need names. A
    /// description does not say why a type is opaque, so only the peer can tell.
    pub(super) fn is_doubtful(&self) -> bool {
        let is_opaque = |info: &TypeInfo| matches!(info, TypeInfo::Opaque(_));
        let is_doubtful =
            |schema: &MethodInfo| schema.request.is_some() && schema.types.iter().any(is_opaque);
        self.reader.is_none() && self.schema.as_ref().is_some_and(is_doubtful)
    }

    /// Adds the remedy to the refusal of a [doubtful](Self::is_doubtful) method. A peer of 0.1.0
    /// names none.
    pub(super) fn explain(agreement: Option<&Self>, mut status: Status) -> Status {
        if status.code == Code::InvalidArgument && agreement.is_some_and(Self::is_doubtful) {
            status.message = format!(
                "{}. The cause may be that bincode cannot represent the request type. \
                 {ONLY_BINCODE}",
                status.message
            );
        }
        status
    }
}

impl PreparedCall {
    /// Marks the refusal of a draining server before 0.1.3 as declined, if it must be the server's
    /// own.
    pub(super) fn recognize_older_refusal(&self, status: Status) -> Status {
        // A server that names the type of its caller has at least 0.1.1, so it passes on no refusal
        // of a nested call.
        if self.reader().is_some() { status.believed() } else { status }
    }
}
