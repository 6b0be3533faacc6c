//! Values that middleware passes to a handler.

use std::any::Any;
use std::sync::Arc;

/// Values of a call by their type, such as the user that middleware has authenticated. They never
/// leave the process, so no caller can set them. Clones share the values.
#[derive(Debug, Clone, Default)]
pub struct Extensions(Vec<Arc<dyn Any + Send + Sync>>);

impl Extensions {
    /// Adds a value, in place of an earlier one of its type.
    pub fn insert<T: Send + Sync + 'static>(&mut self, value: T) {
        self.0.retain(|earlier| !earlier.is::<T>());
        self.0.push(Arc::new(value));
    }

    /// Returns the value of this type.
    pub fn get<T: 'static>(&self) -> Option<&T> {
        self.0.iter().find_map(|value| value.downcast_ref())
    }
}
