//! Pushes the changes of the key-value store to watches. The crate `octopii` has the public API.
//!
//! All watches of a client share one *feed*: a stream of [`Request`]s to a node, and a stream of
//! [`Update`]s from it. Watches of equal keys share one *subscription* in that feed.
//!
//! ```text
//! apply → registry → session ══ updates ══▶ feed → subscriptions → watch
//!         (node)     (node, per client)     (client)
//! ```
//!
//! There are two queues, and both are short. If that of a client on the node is full, its session
//! continues in the history on disk. If that of a watch on the client is full, the watch polls the
//! history until it has caught up.

mod feed;
mod index;
mod message;
mod registry;
mod session;
mod subscriptions;

pub use self::feed::{Feed, FeedSource, Subscriber};
pub use self::message::{Request, Update};
pub use self::registry::WatchStats;
pub use self::session::WatchPublisher;
pub use self::subscriptions::{WatchDelivery, WatchEndReason};
