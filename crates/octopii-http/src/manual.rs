//! Makes doctests of the pages whose Rust blocks need this crate.

#[doc = include_str!("../../../docs/guides/calls.md")]
struct Calls;
