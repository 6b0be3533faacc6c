//! Calls and acknowledged messages between nodes.
//!
//! - [`Router`] contains handlers by method name. [`Server`] runs them, and [`Client`] calls them.
//!   Requests and responses are single messages or streams. A slow call or a bulk transfer never
//!   blocks other calls.
//! - [`service!`] generates a trait for the server and a typed client from one definition.
//!   [`Servers`] spreads its calls.
//! - [`Router::layer`] and [`Client::layer`] connect `tower` middleware.
//!   [`Router::with_reflection`] lets callers list the methods and their types.
//! - [`Messenger`] sends one-way messages. It waits until the application of the peer has taken the
//!   message.
//! - [`Status`] is the error of a call. Its [`Code`] and its [`Advice`] state whether to retry.
//! - [`Codec`], [`Bincode`], [`SelfDescribing`] and [`Json`] encode typed values. Everything below
//!   them uses [`Bytes`](bytes::Bytes).
//! - [`Context`] contains the properties of a call for its handler: caller, deadline, [`Metadata`]
//!   and [trace](TraceContext). Through it, the handler also sends metadata back.
//!
//! The deadline of a call travels with the request. Both sides enforce it, and the calls that a
//! handler makes inherit it. The server also sets a maximum, except for fetches of files, which can
//! take any time. Dropping the future of a call cancels its handler. [`ServerOptions`],
//! [`ClientOptions`] and [`MessengerOptions`] contain all limits.
//!
//! # Example
//!
//! The crate `octopii` sets up the endpoint and the server for a node. Without it, you need
//! `octopii-transport`.
//!
//! ```
//! use std::time::Duration;
//!
//! use octopii_rpc::{Client, Context, Router, Server, ServerOptions, Status, StreamKind};
//! use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
//!
//! octopii_rpc::service! {
//!     pub extensible mod greeter = "greeter" {
//!         idempotent fn greet(name: String) -> String;
//!     }
//! }
//!
//! struct Greeter;
//!
//! impl greeter::Service for Greeter {
//!     async fn greet(&self, _: Context, name: String) -> Result<String, Status> {
//!         Ok(format!("hello {name}"))
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Two endpoints trust each other if their certificates come from one authority.
//!     let authority = ClusterAuthority::generate()?;
//!     let executor = Executor::new(tokio::runtime::Handle::current());
//!     let here = Endpoint::bind(&executor, &authority.issue(1)?, EndpointOptions::default())?;
//!     let there = Endpoint::bind(&executor, &authority.issue(2)?, EndpointOptions::default())?;
//!
//!     let mut router = Router::new();
//!     greeter::register(&mut router, Greeter);
//!     let _server = Server::spawn(&there, StreamKind::Rpc, router, ServerOptions::default())?;
//!
//!     let rpc = Client::new(&here, StreamKind::Rpc);
//!     let greeter = greeter::Client::new(&rpc, there.local_addr(), Duration::from_secs(5));
//!     assert_eq!(greeter.greet("ann".into()).await?, "hello ann");
//!     Ok(())
//! }
//! ```

mod call;
mod client;
mod codec;
mod diagnostic;
mod evolution;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod internal;
mod message;
pub mod middleware;
mod reflection;
mod router;
mod server;
mod service;
mod shape;
mod status;
mod wire;

pub use call::context::{Cancellation, Context};
pub use call::extensions::Extensions;
pub use call::{Body, Reply, Request, Requests, ResponseStream};
pub use client::{
    CallOptions, Client, ClientOptions, Responses, RetryPolicy, Sender, Servers, Upload,
};
pub use codec::type_info::{FieldInfo, TypeInfo, VariantContent, VariantInfo};
pub use codec::{Bincode, Codec, CodecError, Encoding, Json, SelfDescribing};
pub use message::{Message, Messenger, MessengerOptions};
pub use middleware::{Call, Channel, HandlerService};
pub use octopii_transport::{Address, StreamKind};
pub use reflection::MethodInfo;
pub use router::Router;
pub use server::{Server, ServerOptions, ServerStats};
pub use shape::Shape;
pub use status::{Advice, Code, Status};
pub use wire::metadata::{
    MAX_METADATA_BYTES, MAX_METADATA_ENTRIES, Metadata, MetadataError, ResponseMetadata,
};
pub use wire::trace::{NotATraceparent, TraceContext};
