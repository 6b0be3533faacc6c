//! The classes of work that share a node.
//!
//! Each class has its own part of every resource that work can hold for long: threads, streams,
//! slots and places in queues. However much work of one class is stuck, the others continue.

use std::ops::{Index, IndexMut};

/// What a call, a transfer or a piece of blocking work is for. It is the same at both ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkClass {
    /// Calls, messages and pushed transfers of the application.
    #[default]
    Application,
    /// Calls that propose a command or ask a query, such as those of the key-value store.
    Store,
    /// Content that its receiver has asked for: fetches, lists and backups.
    Fetch,
    /// The disk work for the fetches of peers. Their calls and transfers have the class `Fetch`.
    Serving,
    /// Uploads and copies of releases, and their records.
    Release,
    /// Renewals of leases.
    Renewal,
    /// Joins, certificates, changes of the membership, and the calls that describe a node.
    Control,
    /// The log, the state machine, snapshots and repairs.
    Cluster,
}

impl WorkClass {
    /// All classes, in the order of their declaration.
    pub const ALL: [Self; 8] = [
        Self::Application,
        Self::Store,
        Self::Fetch,
        Self::Serving,
        Self::Release,
        Self::Renewal,
        Self::Control,
        Self::Cluster,
    ];
}

/// A separate `T` for each [`WorkClass`], such as a limit or a queue.
#[derive(Debug, Clone, Default)]
pub struct PerClass<T>([T; WorkClass::ALL.len()]);

impl<T> PerClass<T> {
    /// Creates the value of each class.
    pub fn new(create: impl FnMut(WorkClass) -> T) -> Self {
        Self(WorkClass::ALL.map(create))
    }

    /// Returns the values of all classes.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter()
    }
}

impl<T> Index<WorkClass> for PerClass<T> {
    type Output = T;

    fn index(&self, class: WorkClass) -> &T {
        &self.0[class as usize]
    }
}

impl<T> IndexMut<WorkClass> for PerClass<T> {
    fn index_mut(&mut self, class: WorkClass) -> &mut T {
        &mut self.0[class as usize]
    }
}
