//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.

use crate::WriteAheadLog;
#[doc(hidden)]
pub use crate::{
    AppendFuture as Appending, DumpItem as Dumped, DurableFuture as Durable,
    LaggingTopic as Laggard, ReadyFuture as Ready,
};

#[doc(hidden)]
impl WriteAheadLog {
    pub fn laggards(&self) -> Vec<Laggard> {
        self.lagging_topics()
    }
}
