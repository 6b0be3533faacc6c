//! Makes the Rust blocks of the manual doctests.

#[doc = include_str!("../../../README.md")]
struct Readme;

#[doc = include_str!("../../../docs/API.md")]
struct Api;

#[doc = include_str!("../../../docs/RAFT.md")]
struct Raft;

#[doc = include_str!("../../../docs/RPC_AND_TRANSPORT.md")]
struct Calls;

#[doc = include_str!("../../../docs/WAL.md")]
struct Wal;

#[doc = include_str!("../../../docs/guides/embed.md")]
struct Embed;

#[doc = include_str!("../../../docs/guides/chunks.md")]
struct Chunks;

#[doc = include_str!("../../../docs/guides/outbox.md")]
struct Outbox;

#[doc = include_str!("../../../docs/guides/middleware.md")]
struct Middleware;
