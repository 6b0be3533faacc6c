//! A binary format with the names of fields and variants, as described in `formats/values.md`.
//!
//! The self-describing format is our own. The serde crates for CBOR and MessagePack write
//! `Some(None)` as `None`, and repeat the names of fields in every element of a list.

mod decoder;
mod encoder;
mod loss;
mod narrow;
pub(super) mod token;

pub(super) use decoder::Decoder;
pub(super) use encoder::Encoder;
pub(super) use loss::{LossRule, find_loss, has_new_twins};
pub(super) use narrow::{length_of_values, narrow};
pub(super) use token::Error;
