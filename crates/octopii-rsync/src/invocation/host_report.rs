//! Decides which events of a host the user gets. The command does not trust the host, and a lost
//! login can have swallowed events.

use parking_lot::Mutex;

use crate::change::Change;
use crate::error::{Error, ExitCode};
use crate::roles::Event;

/// What the command knows about the events so far.
pub(super) enum HostReport<'a> {
    /// The host sends. Only the local receiver can say what has changed, and what is missing.
    Pull { defect: &'a Mutex<Option<Error>>, has_failed: bool },
    /// The host receives.
    Push,
    /// A login of a push was lost, and no later one has reported a transfer.
    BrokenPush,
    /// A later login has repeated the transfer, and with it any errors.
    RepeatedPush,
}

impl HostReport<'_> {
    pub(super) fn note_loss(&mut self) {
        if !matches!(self, Self::Pull { .. }) {
            *self = Self::BrokenPush;
        }
    }

    /// Gives `pass` what the user must learn of `event`.
    pub(super) fn check(&mut self, event: Event, pass: &dyn Fn(Event)) -> Result<(), Error> {
        match self {
            Self::Pull { defect, has_failed } => match &event {
                Event::Failed(..) | Event::Change(Change::Error(_)) => *has_failed = true,
                Event::Change(Change::Notice(_) | Change::NotCopied(_) | Change::Warning(_)) => {}
                Event::Change(_) => {
                    return Err(lost(
                        "the host broke the protocol by reporting a change to the local \
                         destination",
                    ));
                }
                Event::End(_) if !*has_failed => {
                    let defect = defect.lock().take();
                    if let Some(Error { code, message }) = defect {
                        pass(Event::Failed(code, message));
                    }
                }
                _ => {}
            },
            Self::Push => {}
            Self::BrokenPush | Self::RepeatedPush => match &event {
                // The lost host has ended the transfer, and may have had errors to report.
                Event::End(_) if matches!(self, Self::BrokenPush) => {
                    return Err(lost(
                        "the host's last messages are missing, and may have included errors",
                    ));
                }
                // The lost attempt has left this time.
                Event::Change(Change::Item(item)) if item.flags.is_only_time_of_directory() => {
                    return Ok(());
                }
                Event::Change(Change::Totals(_)) => *self = Self::RepeatedPush,
                _ => {}
            },
        }
        pass(event);
        Ok(())
    }
}

pub(super) fn lost(why: &str) -> Error {
    Error::new(
        ExitCode::PROTOCOL,
        format!("lost the connection to the host: {why}; repeat the command to continue"),
    )
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::change::Totals;

    fn passed(report: &mut HostReport<'_>, event: Event) -> Result<Vec<Event>, Error> {
        let passed = RefCell::new(Vec::new());
        report.check(event, &|event| passed.borrow_mut().push(event))?;
        Ok(passed.into_inner())
    }

    #[test]
    fn push_ends_after_a_loss_only_if_the_transfer_was_repeated() {
        let mut report = HostReport::Push;
        for _ in 0..2 {
            assert!(passed(&mut report, Event::End(0)).is_ok());
            report.note_loss();
            let error = passed(&mut report, Event::End(0)).unwrap_err();
            assert!(error.message.contains("last messages are missing"), "{error:?}");
            passed(&mut report, Event::Change(Change::Totals(Totals::default()))).unwrap();
        }
    }

    #[test]
    fn sending_host_can_neither_report_a_change_nor_hide_a_defect() {
        let defect = Mutex::new(Some(Error::new(ExitCode::PARTIAL, "missing")));
        let mut report = HostReport::Pull { defect: &defect, has_failed: false };
        let error = passed(&mut report, Event::Change(Change::Created)).unwrap_err();
        assert!(error.message.contains("broke the protocol"), "{error:?}");

        let last = passed(&mut report, Event::End(7)).unwrap();
        assert!(matches!(last[..], [Event::Failed(ExitCode::PARTIAL, _), Event::End(7)]));
    }
}
