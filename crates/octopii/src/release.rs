//! Releases: versions of a directory that the cluster keeps and machines follow.
//!
//! [`Releases::put`] returns when a majority of the voters holds the new version.
//! [`Releases::follow`] keeps the symlink `current` in a directory pointing to one complete,
//! verified version. `docs/guides/releases.md` is the guide.
//!
//! ```no_run
//! # async fn example(client: octopii::Client) -> Result<(), octopii::Status> {
//! let releases = client.releases();
//! let version = releases.put("site", "build/").await?.version();
//! releases.wait("site", version, std::time::Duration::from_secs(120)).await?;
//!
//! // On each web server:
//! releases.follow("site", "/srv/site").exec(async |site| Ok(println!("serving {:?}", site.path()))).await?;
//! # Ok(())
//! # }
//! ```

// `octopii-files` has the versions on one disk, and moves them between machines. `protocol` and
// `requests` connect a client with the `replicator` of a member. The other modules are the API. The
// records are in `kv/releases` of `octopii-raft`.
//
// The *head* of a record is the version that followers switch to, and a *staged* one is only
// fetched and checked. An *order* is a put, use or undo that sets one of them, or that begins or
// ends a rollout. `follow/run.rs` has the steps of a switch.

pub(crate) mod backup;
mod copies;
mod delay;
mod follow;
mod handle;
pub(crate) mod held;
mod known_orders;
pub(crate) mod metrics;
pub(crate) mod protocol;
mod put;
pub(crate) mod replicator;
mod requests;
mod status;
pub(crate) mod switch;
mod wait;

pub use octopii_files::internal::releases::Installed;
pub use octopii_raft::internal::releases::{Batch, RolloutState};

pub use self::copies::Finding;
pub use self::delay::Delay;
pub use self::follow::{Follow, FollowEvent};
pub use self::handle::Releases;
pub use self::put::{Published, Put};
pub use self::status::{Follower, Release, RollbackState, Rollout, Version};
pub use self::switch::SwitchOptions;
pub use crate::config::ReleaseSettings;
