//! Events that the policies of `octopii recv` pass to the command.

use octopii::transfer::{ReceivedChunk, ReceivedTree};

use crate::delivery::received;
use crate::exit::Failure;
use crate::output::Output;

pub(super) enum ReceiveEvent {
    File(Box<ReceivedChunk>),
    Tree(Box<ReceivedTree>),
    /// Nothing more can arrive.
    End(Result<(), Failure>),
}

impl ReceiveEvent {
    pub(super) fn print(&self, output: Output) {
        match self {
            Self::File(chunk) => received::file(output, chunk),
            Self::Tree(tree) => received::directory(output, tree),
            Self::End(_) => {}
        }
    }
}
