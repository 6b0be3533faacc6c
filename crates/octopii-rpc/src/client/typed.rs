//! Compares the Rust types of a call with those of the peer's method.
//!
//! bincode does not encode types. If a method takes a `u64`, it decodes the bytes of an `i32` as
//! another number.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::OnceCell;

use crate::codec::{Writable, arguments};
use crate::evolution::{MethodTypes, would_lose};
use crate::reflection::Layout;
use crate::reflection::{ProbeFn, TypeFit, request_fits};
use crate::wire::body::{ONLY_BINCODE, ReaderId, is_marked, named};
use crate::wire::body::{marked, self_describing};
use crate::{Code, CodecError, MethodInfo, Status};

/// Maximum number of methods cached per connection.
const MAX_METHODS: usize = 1024;
/// Maximum number of response types cached per method.
const MAX_RESPONSES: usize = 64;

/// A request, and the result of encoding it in bincode.
#[derive(Clone, Copy)]
pub(super) struct TypedRequest<'a> {
    pub(super) value: &'a (dyn Writable + Sync),
    pub(super) bincode: &'a Result<Bytes, CodecError>,
}

/// Rust types of a call.
#[derive(Clone, Copy)]
pub(super) struct CallTypes<'a> {
    /// `None` for a stream of requests. Its sender checks each of them.
    pub(super) request: Option<TypedRequest<'a>>,
    pub(super) response: ProbeFn,
}

impl CallTypes<'_> {
    /// Returns the self-describing body of the request, if it needs one.
    pub(super) fn named(self, agreement: &TypeAgreement) -> Result<Option<Bytes>, Status> {
        if !self.needs_names(agreement)? {
            return Ok(None);
        }
        self.request.map(|request| agreement.named(request.value)).transpose()
    }

    pub(super) fn needs_names(self, agreement: &TypeAgreement) -> Result<bool, Status> {
        if let Some(refusal) = &agreement.refusal {
            return Err(refusal.clone());
        }
        self.request
            .map_or(Ok(false), |request| agreement.needs_names(request.value, request.bincode))
    }
}

/// The terms of a method of the peer, for one response type.
#[derive(Debug, Default)]
pub(super) struct TypeAgreement {
    /// `None` if the peer does not describe the method.
    pub(super) schema: Option<MethodInfo>,
    /// `None` if the method knows only bincode.
    pub(super) reader: Option<ReaderId>,
    /// The reason why the response type does not fit.
    pub(super) refusal: Option<Status>,
    /// The request type of the peer, if it lacks fields of the own types beside it.
    pub(super) older_request: Option<(Layout, &'static MethodTypes)>,
    /// The number of the peer's arguments, if the own types beside it have another. `schema` then
    /// has the own number.
    pub(super) other_arguments: Option<(usize, &'static MethodTypes)>,
    /// Whether the peer has said that its service is extensible.
    pub(super) is_extensible: bool,
}

impl TypeAgreement {
    /// Returns the self-describing body of a request, with the fields and the arguments that the
    /// peer knows.
    pub(super) fn named(&self, value: &dyn Writable) -> Result<Bytes, Status> {
        let mut request = self_describing(value)?;
        if let Some((older, types)) = &self.older_request {
            let kept = older.narrow(&request)?;
            types.check_request(&request, &kept)?;
            request = kept;
        }
        if let Some((count, types)) = self.other_arguments {
            let resized = arguments::resize(&request, types.arguments.len(), count)?;
            request = resized.map_err(|position| would_lose(types.arguments[position]))?;
        }
        Ok(marked(&request))
    }

    /// Returns whether a request must be self-describing. Fails if the method cannot receive it.
    ///
    /// No earlier request proves anything: the parts of a type can depend on its value.
    pub(super) fn needs_names(
        &self,
        value: &dyn Writable,
        bincode: &Result<Bytes, CodecError>,
    ) -> Result<bool, Status> {
        let has_names = self.reader.is_some();
        let cause = match (bincode, &self.schema) {
            (Ok(_), None) => return Ok(false),
            (Ok(body), Some(schema)) => match request_fits(schema, value) {
                Ok(fit) => {
                    let is_exact = fit == TypeFit::Exact && self.other_arguments.is_none();
                    return Ok(has_names && (!is_exact || is_marked(body)));
                }
                Err(mismatch) if mismatch.names_help => mismatch.message(schema),
                Err(mismatch) => {
                    return Err(Status::new(Code::InvalidArgument, mismatch.message(schema)));
                }
            },
            (Err(e), _) => e.to_string(),
        };
        if has_names {
            return Ok(true);
        }
        // The remedy applies only to a value that has a self-describing form.
        named(value)?;
        Err(only_bincode(&cause))
    }
}

pub(super) fn only_bincode(cause: &str) -> Status {
    Status::new(Code::InvalidArgument, format!("{cause}. {ONLY_BINCODE}"))
}

/// The versions of the types of a call, as the addresses of their probes. Names of types are not
/// unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TypeVersions {
    pub(super) request: Option<usize>,
    pub(super) response: usize,
    pub(super) is_extensible: bool,
}

type AgreementCell = Arc<OnceCell<Arc<TypeAgreement>>>;

/// Agreements with the peer of a connection.
#[derive(Debug, Default)]
pub(super) struct AgreementCache {
    methods: RwLock<BTreeMap<String, Vec<(TypeVersions, AgreementCell)>>>,
}

impl AgreementCache {
    /// Calls `read` with an agreement, if it is known.
    pub(super) fn known<T>(
        &self,
        method: &str,
        versions: TypeVersions,
        read: impl FnOnce(&Arc<TypeAgreement>) -> T,
    ) -> Option<T> {
        let methods = self.methods.read();
        let (_, cell) = methods.get(method)?.iter().find(|(known, _)| *known == versions)?;
        cell.get().map(read)
    }

    /// Returns the place of an agreement. Concurrent calls share it.
    pub(super) fn cell(&self, method: &str, versions: TypeVersions) -> AgreementCell {
        let mut methods = self.methods.write();
        if methods.len() >= MAX_METHODS {
            methods.clear();
        }
        let cells = methods.entry(method.to_owned()).or_default();
        if let Some((_, cell)) = cells.iter().find(|(known, _)| *known == versions) {
            return Arc::clone(cell);
        }
        if cells.len() >= MAX_RESPONSES {
            cells.clear();
        }
        let cell = AgreementCell::default();
        cells.push((versions, Arc::clone(&cell)));
        cell
    }
}
