//! Descriptions of the methods of a router, and the methods that return them.

use std::sync::{Arc, OnceLock};

use octopii_transport::Right;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::reencode;
use crate::reflection::{Budget, SCHEMA, TYPES, TypeProbes, explore};
use crate::wire::body::MethodBodies;
use crate::{Context, METHODS, MethodInfo, Router};

impl Router {
    /// Sets signature, documentation and idempotence of a registered method. The default signature contains
    /// only the names of the types. Does nothing if there is no such method.
    pub fn describe(&mut self, method: &str, signature: &str, doc: &str, idempotent: bool) -> &mut Self {
        if let Some(info) = self.info_mut(method) {
            // Normalizes the output of `stringify!` and of doc comments.
            info.signature = signature.split_whitespace().collect::<Vec<_>>().join(" ").replace(" : ", ": ");
            info.doc = doc.lines().map(str::trim).collect::<Vec<_>>().join("\n").trim().to_owned();
            info.idempotent = idempotent;
        }
        self
    }

    /// Sets the names of the arguments of a registered method. Several names belong to the elements of the
    /// tuple that the method takes. Does nothing if there is no such method.
    pub fn describe_arguments(&mut self, method: &str, names: &[&str]) -> &mut Self {
        if let Some(info) = self.info_mut(method) {
            info.arguments = names.iter().map(|name| (*name).to_owned()).collect();
        }
        self
    }

    /// Sets the type that a registered method returns, so that its fields can be described. By default, only
    /// the name of the type is known. Does nothing if there is no such method.
    pub fn describe_response<Resp: DeserializeOwned>(&mut self, method: &str) -> &mut Self {
        if let Some(method) = self.methods.get_mut(method) {
            method.probes.set_response::<Resp>();
            method.bodies.iter().for_each(|bodies| bodies.set_response(explore::<Resp>));
        }
        self
    }

    /// For fetches. Exempts a method from the maximum deadline of the server. Its handler must detect stalls itself.
    #[doc(hidden)]
    pub fn allow_any_deadline(&mut self, method: &str) -> &mut Self {
        if let Some(method) = self.methods.get_mut(method) {
            method.is_long = true;
        }
        self
    }

    /// For `service!`. Makes a method refuse requests with a field that `Req` drops from serde's buffer.
    #[doc(hidden)]
    pub fn verify_requests<Req: Serialize + DeserializeOwned>(&mut self, method: &str) -> &mut Self {
        if let Some(bodies) = self.methods.get(method).and_then(|method| method.bodies.as_ref()) {
            bodies.reencode_request.get_or_init(|| reencode::<Req>);
        }
        self
    }

    /// Returns the descriptions of all methods, sorted by name. Takes some microseconds for each part of
    /// their types.
    pub fn infos(&self) -> Vec<MethodInfo> {
        describe_methods(self.methods.values().map(|method| (method.info.clone(), method.probes)))
    }

    /// Registers [`METHODS`], which describes itself and every method registered so far. Clients check their
    /// types before they call one of these methods, and can send the values that bincode cannot carry.
    ///
    /// # The check of types
    ///
    /// Before the first call of a method on a connection, client and server exchange their types, which takes one
    /// round trip. If the exchange fails, the call fails with `Unavailable`. Each side then compares every value with
    /// the type of its receiver.
    ///
    /// - The check accepts other type names, `u16` to `u128` for each other, `i16` to `i128` for each other, and
    ///   strings, bytes and lists of `u8` for each other. It also accepts a request without a field that has a
    ///   default.
    /// - The check refuses other types, a field with data or a variant that the receiver does not have, a new name
    ///   without `#[serde(alias)]`, moved fields, variants at a later position in the receiver's enum, and an omitted
    ///   field of a tuple.
    /// - The check skips raw bytes, JSON, and peers without reflection.
    ///
    /// Without [`service!`](crate::service!) or [`describe_response`](Self::describe_response), a client does not
    /// know the type of the response in advance. A response that does not fit then fails with `DataLoss`, after the
    /// handler has run. So does a response with an unknown variant, or with an unknown field in a tagged enum.
    ///
    /// Reflection does not see into internally tagged enums, untagged enums and flattened structs, so serde decides
    /// there:
    ///
    /// - An untagged enum arrives as the first variant that accepts its content.
    /// - serde drops unknown fields. `service!` detects the loss and fails the call. With
    ///   [`register`](Self::register), add `#[serde(deny_unknown_fields)]` to get the same protection.
    pub fn with_reflection(&mut self) -> &mut Self {
        // Every typed call begins with the check of its types.
        self.require(METHODS, Right::Connect).require(SCHEMA, Right::Connect).require(TYPES, Right::Connect);
        let listed: Arc<OnceLock<Listed>> = Arc::default();
        let methods = Arc::clone(&listed);
        self.register(METHODS, move |_: Context, (): ()| {
            let methods = Arc::clone(&methods);
            async move { Ok(methods.get().map(Listed::infos).unwrap_or_default()) }
        });
        self.describe(METHODS, "() -> Vec<MethodInfo>", "Lists the methods that can be called here.", true);
        self.describe_response::<Vec<MethodInfo>>(METHODS);
        let methods = self.methods.values().map(|method| ListedMethod {
            info: method.info.clone(),
            probes: method.probes,
            bodies: method.bodies.clone(),
            schema: OnceLock::new(),
        });
        listed.get_or_init(|| Listed { methods: methods.collect(), infos: OnceLock::new() });
        // Not in the list: only clients of this library call these two.
        let of_one = Arc::clone(&listed);
        self.register(SCHEMA, move |_: Context, method: String| {
            let schema = of_one.get().and_then(|listed| listed.method(&method)).map(ListedMethod::schema);
            async move { Ok(schema) }
        });
        self.register(TYPES, move |_: Context, (method, response): (String, Vec<u8>)| {
            let method = listed.get().and_then(|listed| listed.method(&method));
            let reader = method.and_then(|method| Some(method.bodies.as_ref()?.add_reader(&response)));
            let schema = method.map(ListedMethod::schema);
            async move { Ok((schema, reader)) }
        })
    }
}

/// Methods that [`METHODS`] lists. The first call determines their types.
struct Listed {
    methods: Vec<ListedMethod>,
    infos: OnceLock<Vec<MethodInfo>>,
}

impl Listed {
    fn infos(&self) -> Vec<MethodInfo> {
        let methods = self.methods.iter().map(|method| (method.info.clone(), method.probes));
        self.infos.get_or_init(|| describe_methods(methods)).clone()
    }

    fn method(&self, name: &str) -> Option<&ListedMethod> {
        self.methods.iter().find(|method| method.info.name == name)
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
    fn schema(&self) -> MethodInfo {
        let describe = || {
            let mut info = self.info.clone();
            self.probes.describe(&mut info, false, &mut Budget::default());
            info
        };
        self.schema.get_or_init(describe).clone()
    }
}

/// Determines the types of methods, within the budget.
fn describe_methods(methods: impl Iterator<Item = (MethodInfo, TypeProbes)>) -> Vec<MethodInfo> {
    let mut left = Budget::default();
    let describe_methods = |(mut info, probes): (MethodInfo, TypeProbes)| {
        probes.describe(&mut info, true, &mut left);
        info
    };
    methods.map(describe_methods).collect()
}
