//! The rule that says when a certificate deserves a warning.

/// A certificate with more seconds left than these never expires soon.
const WEEK: u64 = 7 * 24 * 3600;

/// When a certificate expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    /// Last second in which it is valid, counted from 1970.
    pub at: u64,
    /// Seconds for which it was issued, if that is known.
    pub lifetime: Option<u64>,
}

impl Expiry {
    /// Returns the seconds that are left at the time `now`, if the certificate expires soon or has
    /// expired.
    pub fn left_if_soon(self, now: u64) -> Option<u64> {
        let left = self.at.saturating_sub(now);
        // A certificate can last for a day, and is usually renewed after two thirds of it.
        let notice = self.lifetime.map_or(WEEK, |lifetime| WEEK.min(lifetime / 4));
        (left <= notice).then_some(left)
    }
}
