//! Generates the pages on routes and metrics in `docs/reference/`, from the answers of a node.

#[path = "../../../../tests/manual/generated.rs"]
mod generated;
mod metrics;
mod routes;
