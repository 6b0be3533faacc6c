//! The HTTP port of an Octopii node: a JSON gateway to the key-value store, the methods and the
//! files of the node, and its metrics, health checks and status page.
//!
//! ```no_run
//! use octopii::{HttpSettings, OctopiiNode};
//! use octopii_http::HttpServer;
//!
//! # async fn example(node: OctopiiNode) -> Result<(), Box<dyn std::error::Error>> {
//! let mut settings = HttpSettings::default();
//! settings.bind = Some("127.0.0.1:4780".parse()?);
//! let server = HttpServer::start(&node, &settings).await?;
//! println!("{}", server.url());
//! server.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! The server has a thread of its own, so its clients cannot delay the heartbeats of consensus.

mod access;
mod api;
mod app;
mod caller;
mod error;
#[doc(hidden)]
pub mod internal;
#[cfg(doctest)]
mod manual;
mod memory;
mod monitoring;
mod revision;
mod routes;
mod server;

pub use error::HttpError;
pub use server::HttpServer;
