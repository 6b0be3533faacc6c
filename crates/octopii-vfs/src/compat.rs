//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.

use std::io;
use std::ops::Range;
use std::path::Path;

use crate::{Timestamp, VfsDir, VfsFile};

// These are not methods of the traits. An implementation could override them there, and Octopii
// would ignore it.
#[doc(hidden)]
impl dyn VfsFile + '_ {
    pub fn stored(&self) -> io::Result<u64> {
        self.allocated_bytes()
    }

    pub fn content_from(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.next_data_range(offset)
    }
}

#[doc(hidden)]
impl dyn VfsDir + '_ {
    pub fn born(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        self.created(path)
    }
}
