//! The steps that every transfer of `send` and `get` takes: resolve the peers, show progress until the end or
//! Ctrl-C, print the results, and decide the exit code.

pub(crate) mod list;
pub(crate) mod patterns;
pub(crate) mod printer;
mod resolve;

use std::pin::{Pin, pin};

use octopii::transfer::TreeReport;
use octopii::{OctopiiNode, TransferError};

use self::printer::is_skipped;
pub(crate) use self::resolve::{LabelledPeer, Resolution};
use crate::exit::Failure;
use crate::output::Output;
use crate::progress::TransferBars;

/// A started node, and the peers that it sends to or fetches from.
pub(crate) struct Delivery<'a> {
    pub(crate) node: &'a OctopiiNode,
    pub(crate) peers: &'a [LabelledPeer],
    pub(crate) output: Output,
    /// Completes when the user stops the command.
    pub(crate) stop: Pin<&'a mut dyn Future<Output = ()>>,
    /// A dry run prints its entries instead of bars.
    pub(crate) dry_run: bool,
}

impl Delivery<'_> {
    /// Runs one transfer. If the user stops it, shuts the node down and fails with `advice`.
    pub(crate) async fn run<T>(
        &mut self,
        advice: &str,
        transfer: impl AsyncFnOnce(&Resolution, &TransferBars) -> T,
    ) -> Result<T, Failure> {
        let stopped = || Failure::stopped(advice);
        // Resolve the names again for each transfer, because addresses can change.
        let peers = tokio::select! {
            peers = Resolution::of(self.node, self.peers) => peers,
            () = &mut self.stop => return Err(stopped()),
        };
        let bars = TransferBars::new(self.output, peers.found.iter().filter(|_| !self.dry_run).cloned());
        let mut transfer = pin!(transfer(&peers, &bars));
        let outcome = tokio::select! {
            outcome = &mut transfer => Ok(outcome),
            () = &mut self.stop => Err(stopped()),
        };
        bars.clear();
        if outcome.is_err() {
            // Dropping the transfer first would cancel it, and the receiver would remove its partial file.
            self.node.shutdown().await;
        }
        outcome
    }
}

/// Fails if too few peers have the file or directory, which `noun` names.
pub(crate) fn check_peers<T>(
    noun: &str,
    results: &[Result<T, TransferError>],
    quorum: Option<usize>,
) -> Result<(), Failure> {
    let errors: Vec<_> = results.iter().filter_map(|r| r.as_ref().err().filter(|e| !is_skipped(e))).collect();
    let (all, good) = (results.len(), results.len() - errors.len());
    let message = match quorum {
        _ if good >= quorum.unwrap_or(all).min(all) => return Ok(()),
        _ if all == 1 => errors[0].to_string(),
        _ if good == 0 => format!("no peer received the {noun}"),
        Some(quorum) => format!("{good} of {all} peers received the {noun}, but the quorum is {quorum}"),
        None => format!("{} of {all} peers did not receive the {noun}", errors.len()),
    };
    match good == 0 && errors.iter().all(|error| matches!(error, TransferError::Connect(_))) {
        true => Err(Failure::unreachable(message)),
        false => Err(Failure::failed(message)),
    }
}

/// Fails if entries of a directory are missing. Omitted entries are no failures, except with `strict`.
pub(crate) fn check_entries<'a>(
    reports: impl Iterator<Item = &'a TreeReport>,
    strict: bool,
) -> Result<(), Failure> {
    let (failed, omitted) = reports.fold((0, 0), |sum, r| (sum.0 + r.failed - r.omitted, sum.1 + r.omitted));
    Err(Failure::failed(match (failed, omitted) {
        (1, _) => "1 entry of the directory failed".to_owned(),
        (2.., _) => format!("{failed} entries of the directory failed"),
        (0, 1..) if strict => format!("--strict allows no omitted entries, and there are {omitted}"),
        _ => return Ok(()),
    }))
}
