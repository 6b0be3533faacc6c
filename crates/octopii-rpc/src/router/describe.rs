//! Descriptions of the methods of a router, and the methods that return them.

use std::sync::{Arc, OnceLock};

use octopii_transport::Right;
use serde::de::DeserializeOwned;

use super::raw_name;
use crate::evolution::MethodTypes;
use crate::internal::METHODS;
use crate::reflection::{DescriptionBudget, TYPES, TypeProbes, explore};
use crate::reflection::{EXTENSIBLE, KEEPS, ProbeFn};
use crate::status::{Code, Status};
use crate::wire::body::MethodBodies;
use crate::wire::body::ReaderId;
use crate::{Context, MethodInfo, Router};

impl Router {
    /// Sets signature, documentation and idempotence of a registered method. The default signature
    /// contains only the names of the types. Does nothing if there is no such method.
    pub fn describe(
        &mut self,
        method: &str,
        signature: &str,
        doc: &str,
        idempotent: bool,
    ) -> &mut Self {
        if let Some(info) = self.info_mut(method) {
            // Normalizes the output of `stringify!` and of doc comments.
            info.signature =
                signature.split_whitespace().collect::<Vec<_>>().join(" ").replace(" : ", ": ");
            info.doc = doc.lines().map(str::trim).collect::<Vec<_>>().join("\n").trim().to_owned();
            info.idempotent = idempotent;
        }
        self
    }

    /// Sets the names of the arguments of a registered method. Several names belong to the elements
    /// of the tuple that the method takes. Does nothing if there is no such method.
    pub fn describe_arguments(&mut self, method: &str, names: &[&str]) -> &mut Self {
        if let Some(info) = self.info_mut(method) {
            info.arguments = names.iter().map(|name| (*name).to_owned()).collect();
        }
        self
    }

    /// Sets the type that a registered method returns, so that its fields can be described. By
    /// default, only the name of the type is known. Does nothing if there is no such method.
    pub fn describe_response<Resp: DeserializeOwned>(&mut self, method: &str) -> &mut Self {
        self.set_response(method, explore::<Resp>)
    }

    fn set_response(&mut self, method: &str, probe: ProbeFn) -> &mut Self {
        if let Some(method) = self.methods.get_mut(method) {
            method.probes.response = Some(probe);
            method.bodies.iter().for_each(|bodies| bodies.set_response(probe));
        }
        self
    }

    /// For fetches. Exempts a method from the maximum deadline of the server. Its handler must
    /// detect stalls itself.
    #[doc(hidden)]
    pub fn allow_any_deadline(&mut self, method: &str) -> &mut Self {
        if let Some(method) = self.methods.get_mut(method) {
            method.is_long = true;
        }
        self
    }

    /// Keeps a method that waits for a change out of the latency of calls.
    #[doc(hidden)]
    pub fn mark_long_poll(&mut self, method: &str) -> &mut Self {
        if let Some(method) = self.methods.get_mut(method) {
            method.is_long_poll = true;
        }
        self
    }

    /// For `service!`. With types that it can both write and read, a method can tell whether
    /// another version loses a field.
    #[doc(hidden)]
    pub fn declare_types(&mut self, method: &str, types: &'static MethodTypes) -> &mut Self {
        if let Some(bodies) = self.methods.get(method).and_then(|method| method.bodies.as_ref()) {
            bodies.declared.get_or_init(|| types);
        }
        self.set_response(method, types.response.probe)
    }

    /// Returns the descriptions of all methods, sorted by name. Takes some microseconds for each
    /// part of their types.
    pub fn infos(&self) -> Vec<MethodInfo> {
        describe_methods(self.methods.values().map(|method| (method.info.clone(), method.probes)))
    }

    /// Registers `octopii.methods`, which describes itself and every method registered so far.
    /// Clients check their types before they call one of these methods, and can send the values
    /// that bincode cannot carry. [`Server::spawn`](crate::Server::spawn) calls this for you.
    ///
    /// # The check of types
    ///
    /// Before the first call of a method on a connection, client and server exchange their types,
    /// which takes one round trip. If the exchange fails, the call fails with `Unavailable`. Each
    /// side then compares every value with the type of its receiver.
    ///
    /// - The check accepts other type names, `u16` to `u128` for each other, `i16` to `i128` for
    ///   each other, and strings, bytes and lists of `u8` for each other. It also accepts a missing
    ///   field that has a default, and variants at other positions. With
    ///   [`service!`](crate::service!), a field that the receiver lacks passes while it has its
    ///   default, and so do trailing arguments while they are `None`.
    /// - The check refuses other types, a field with data or a variant that the receiver does not
    ///   have, a new name without `#[serde(alias)]`, moved fields of a request, and an omitted
    ///   field of a tuple.
    /// - The check skips raw bytes. In JSON, it only refuses the unknown fields of a request,
    ///   outside the types that reflection does not see into.
    ///
    /// Without [`service!`](crate::service!) or [`describe_response`](Self::describe_response), a
    /// client does not know the type of the response in advance. A response that does not fit then
    /// fails with `DataLoss`, after the handler has run. So does a response with an unknown
    /// variant, or with an unknown field in a tagged enum.
    ///
    /// Reflection does not see into internally tagged enums, untagged enums and flattened structs,
    /// so serde decides there:
    ///
    /// - An untagged enum arrives as the first variant that accepts its content.
    /// - serde drops unknown fields. The server detects the loss by serializing the request again,
    ///   and fails the call. So a field there cannot have `skip_serializing` or an `alias`.
    /// - An old server refuses a new field, unless it has `skip_serializing_if`.
    /// - A renamed field or a new untagged variant can look like an added field. An old caller of
    ///   an `extensible` service then gets `None` or another variant, and no error. Keep the old
    ///   name with `#[serde(rename)]`, and add variants only to enums with a tag.
    pub fn with_reflection(&mut self) -> &mut Self {
        let layers = std::mem::take(&mut self.layers);
        self.register_reflection();
        self.layers = layers;
        self.is_reflected = true;
        self
    }

    fn register_reflection(&mut self) -> &mut Self {
        // Every typed call begins with the check of its types.
        self.require(METHODS, Right::Connect).require(TYPES, Right::Connect);
        let listed: Arc<OnceLock<MethodListing>> = Arc::default();
        let methods = Arc::clone(&listed);
        self.register(METHODS, move |_: Context, (): ()| {
            let methods = Arc::clone(&methods);
            async move { Ok(methods.get().map(MethodListing::infos).unwrap_or_default()) }
        });
        self.describe(
            METHODS,
            "() -> Vec<MethodInfo>",
            "Lists the methods that can be called here.",
            true,
        );
        self.describe_response::<Vec<MethodInfo>>(METHODS);
        let methods = self.methods.values().map(|method| ListedMethod {
            info: method.info.clone(),
            probes: method.probes,
            bodies: method.bodies.clone(),
            schema: OnceLock::new(),
        });
        listed.get_or_init(|| MethodListing { methods: methods.collect(), infos: OnceLock::new() });
        // Not in the list: only clients of this library call this.
        let of_one = Arc::clone(&listed);
        self.register(TYPES, move |context: Context, (method, response): (String, Vec<u8>)| {
            let method = of_one.get().and_then(|listed| listed.method(&method));
            let terms = method.map(|method| method.terms_for(&response)).unwrap_or_default();
            let is_extensible =
                method.and_then(ListedMethod::declared).is_some_and(|types| types.is_extensible);
            async move {
                if is_extensible {
                    context.respond_with(EXTENSIBLE, "")?;
                }
                Ok(terms)
            }
        });
        self.require(KEEPS, Right::Connect).register(
            KEEPS,
            move |_: Context, (method, whole, kept): (String, Vec<u8>, Vec<u8>)| {
                let types = listed.get().and_then(|listed| listed.method(&method)?.declared());
                std::future::ready(match types {
                    Some(types) => {
                        types.check_response(&whole, &kept).map(|()| types.is_extensible)
                    }
                    None => {
                        Err(Status::new(Code::Unimplemented, "the method belongs to no service"))
                    }
                })
            },
        )
    }
}

/// Methods that [`METHODS`] lists. The first call determines their types.
struct MethodListing {
    methods: Vec<ListedMethod>,
    infos: OnceLock<Vec<MethodInfo>>,
}

impl MethodListing {
    fn infos(&self) -> Vec<MethodInfo> {
        let methods = self.methods.iter().map(|method| (method.info.clone(), method.probes));
        self.infos.get_or_init(|| describe_methods(methods)).clone()
    }

    fn method(&self, name: &str) -> Option<&ListedMethod> {
        let find = |name: &str| self.methods.iter().find(|method| method.info.name == name);
        find(name).or_else(|| find(&raw_name::add(name)?))
    }
}

struct ListedMethod {
    info: MethodInfo,
    probes: TypeProbes,
    bodies: Option<Arc<MethodBodies>>,
    /// The types as in bincode, once a client has asked for them.
    schema: OnceLock<MethodInfo>,
}

impl ListedMethod {
    /// Returns the description for a caller with this response type, and the id of that type.
    fn terms_for(&self, response: &[u8]) -> (Option<MethodInfo>, Option<ReaderId>) {
        let mut schema = self.schema();
        let Some(bodies) = &self.bodies else { return (Some(schema), None) };
        let (reader, is_version) = bodies.add_reader(response);
        if is_version {
            // The caller need not compare the types again.
            schema.response = None;
        }
        (Some(schema), Some(reader))
    }

    fn declared(&self) -> Option<&'static MethodTypes> {
        self.bodies.as_ref()?.declared.get().copied()
    }

    fn schema(&self) -> MethodInfo {
        let describe = || {
            let mut info = self.info.clone();
            self.probes.describe(&mut info, false, &mut DescriptionBudget::default());
            info
        };
        self.schema.get_or_init(describe).clone()
    }
}

/// Determines the types of methods, within the budget.
fn describe_methods(methods: impl Iterator<Item = (MethodInfo, TypeProbes)>) -> Vec<MethodInfo> {
    let mut left = DescriptionBudget::default();
    let describe_methods = |(mut info, probes): (MethodInfo, TypeProbes)| {
        probes.describe(&mut info, true, &mut left);
        info
    };
    let mut infos = Vec::from_iter(methods.map(describe_methods));
    let plain = infos
        .iter()
        .filter_map(|info| Some(MethodInfo { name: raw_name::strip(&info.name)?, ..info.clone() }));
    infos.extend(Vec::from_iter(plain));
    infos.sort_by(|one, other| one.name.cmp(&other.name));
    infos.dedup_by(|later, first| later.name == first.name);
    infos
}
