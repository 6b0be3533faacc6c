//! A method of which one version has further arguments at its end, each an `Option`.

use crate::codec::position::{TypeKind, TypePosition, TypeTable};
use crate::reflection::{Layout, ProbeFn};
use crate::{MethodInfo, TypeInfo};

/// Rewrites the description of a peer's method as if it had the `own` arguments. The `probe`
/// explores their types.
///
/// Returns the peer's real number of arguments, or `None` unless the method has gained or lost
/// optional ones.
pub(crate) fn align_arguments(
    method: &mut MethodInfo,
    own: &[&str],
    probe: ProbeFn,
) -> Option<usize> {
    let count = method.arguments.len();
    let begin_alike = method.arguments.iter().zip(own).all(|(name, own)| name == own);
    if count == own.len() || !begin_alike {
        return None;
    }

    let theirs = Layout::of_peer(method, method.request)?;
    let ours = Layout::of(probe);
    // One argument can be the tuple of the other version's arguments.
    if theirs.is_tuple() && ours.is_tuple() && theirs.reads(&ours, true).is_ok() {
        return None;
    }
    ours.common_arguments(own.len(), count)?;
    let mut arguments = theirs.common_arguments(count, own.len())?;

    let mut add = |info| {
        method.types.push(info);
        method.types.len() as u32 - 1
    };
    arguments.resize(own.len(), add(TypeInfo::Opaque(String::new())));
    let root = match arguments[..] {
        [] => add(TypeInfo::Unit),
        [only] => only,
        _ => add(TypeInfo::Tuple(arguments)),
    };
    method.request = Some(root);
    Some(count)
}

impl Layout {
    fn is_tuple(&self) -> bool {
        matches!(self.types.get(self.root as usize), Some(TypeInfo::Tuple(_)))
    }

    /// Takes this type for `count` arguments, and returns the types of those that a version with
    /// `other` arguments has too. Returns `None` unless the rest is optional.
    fn common_arguments(&self, count: usize, other: usize) -> Option<Vec<u32>> {
        let mut arguments = match (count, self.types.get(self.root as usize)?) {
            (0, TypeInfo::Unit) => Vec::new(),
            (1, _) => vec![self.root],
            (2.., TypeInfo::Tuple(elements)) if elements.len() == count => elements.clone(),
            _ => return None,
        };
        let is_optional = |number| {
            matches!(TypeTable(&self.types).kind(TypePosition::Type(number)), TypeKind::Optional(_))
        };
        let further = arguments.split_off(count.min(other));
        further.into_iter().all(is_optional).then_some(arguments)
    }
}
