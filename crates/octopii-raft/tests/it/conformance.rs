//! The conformance suite detects each kind of faulty state machine.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use octopii_raft::testing::{Violation, check};
use octopii_raft::{Rejected, SnapshotSource, StateMachine};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Random,
    RejectsLate,
    SharesCapture,
    MergesSnapshot,
    IgnoresErrors,
    Panics,
}

/// Adds the first byte of each command.
struct Sum(Arc<AtomicU64>, Fault);

impl StateMachine for Sum {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        match (command.first(), self.1) {
            (_, Fault::Random) => self.0.store(rand::random(), Relaxed),
            (Some(number), _) => drop(self.0.fetch_add((*number).into(), Relaxed)),
            (None, Fault::RejectsLate) => self.0.store(0, Relaxed),
            (None, fault) => assert_ne!(fault, Fault::Panics),
        }
        command.first().map(|_| Bytes::new()).ok_or_else(|| Rejected::new("empty"))
    }

    fn query(&self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(self.0.load(Relaxed).to_string().into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        let copy = Arc::new(self.0.load(Relaxed).into());
        Box::new(Self(
            if self.1 == Fault::SharesCapture { Arc::clone(&self.0) } else { copy },
            self.1,
        ))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let (mut sum, kept) =
            ([0; 8], if self.1 == Fault::MergesSnapshot { self.0.load(Relaxed) } else { 0 });
        snapshot
            .read_exact(&mut sum)
            .map(|()| self.0.store(kept + u64::from_le_bytes(sum), Relaxed))
    }
}

impl SnapshotSource for Sum {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let written = out.write_all(&self.0.load(Relaxed).to_le_bytes());
        if self.1 == Fault::IgnoresErrors { Ok(()) } else { written }
    }
}

#[test]
fn each_fault_is_detected() {
    for (fault, expected) in [
        (Fault::None, None),
        (Fault::Random, Some(Violation::NotDeterministic(0))),
        (Fault::RejectsLate, Some(Violation::RejectedWithChange(0))),
        (Fault::SharesCapture, Some(Violation::SnapshotDiffers(0))),
        (Fault::MergesSnapshot, Some(Violation::SnapshotDiffers(0))),
        (Fault::IgnoresErrors, Some(Violation::WriteErrorIgnored)),
        (Fault::Panics, Some(Violation::Panic(0))),
    ] {
        assert_eq!(
            check(|| Sum(Arc::default(), fault), &[[1], [2]], &[b""]).err(),
            expected,
            "{fault:?}"
        );
    }
}
