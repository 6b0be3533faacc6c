//! One module for each command. They do not import each other.

pub(crate) mod call;
pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod demo;
pub(crate) mod get;
pub(crate) mod http_token;
pub(crate) mod kv;
pub(crate) mod ls;
pub(crate) mod manual;
pub(crate) mod node;
pub(crate) mod recv;
pub(crate) mod release;
pub(crate) mod rsync;
pub(crate) mod send;
pub(crate) mod share;
pub(crate) mod token;
pub(crate) mod up;
pub(crate) mod wal;
