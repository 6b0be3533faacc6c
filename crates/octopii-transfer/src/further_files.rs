//! Limits the large files that directories have in transfer beyond their first two.
//!
//! Only those two are part of what a directory reserves. Without this limit, a copy with many peers
//! would run out of open files.

use std::sync::Arc;

use octopii_transport::internal::DescriptorPermit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of further files of a service, in one direction.
pub(crate) const FURTHER_FILES: usize = 16;

/// A receiver opens the partial file, its journal and the older version.
const DESCRIPTORS_PER_FILE: usize = 3;

/// Descriptors that stay free for work that cannot do without them.
const SPARED_DESCRIPTORS: usize = 64;

#[derive(Debug, Clone)]
pub(crate) struct FurtherFiles(Arc<Semaphore>);

/// The right to transfer one further file.
#[derive(Debug)]
pub(crate) struct FurtherFile {
    _place: OwnedSemaphorePermit,
    _descriptors: Vec<DescriptorPermit>,
}

impl FurtherFiles {
    pub(crate) fn new(count: usize) -> Self {
        Self(Arc::new(Semaphore::new(count)))
    }

    pub(crate) fn try_take(&self) -> Option<FurtherFile> {
        let place = Arc::clone(&self.0).try_acquire_owned().ok()?;
        let descriptors = (0..DESCRIPTORS_PER_FILE)
            .map(|_| DescriptorPermit::try_acquire_leaving(SPARED_DESCRIPTORS))
            .collect::<Option<_>>()?;
        Some(FurtherFile { _place: place, _descriptors: descriptors })
    }
}
