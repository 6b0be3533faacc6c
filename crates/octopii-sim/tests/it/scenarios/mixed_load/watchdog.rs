//! What must hold after every step.

use octopii::metrics::RunningTransfer;
use octopii::transfer::INBOX;

use super::consumers::{MEMORY, PIPE, REPLICA};
use super::plan::{LARGE_REQUEST, LEADER, Limits};
use super::world::{RunningNode, World};
use crate::member::NODES;

/// The purpose of the transfer that answers a fetch.
const FETCH: &str = "octopii.fetch";

pub(super) struct Watchdog {
    term: u64,
}

impl Watchdog {
    pub(super) fn new(world: &World) -> Self {
        Self { term: world.status(LEADER).term }
    }

    pub(super) fn check(&self, world: &World) {
        // The partition is no reason for an election either: the laggard wins no pre-vote.
        for name in NODES {
            let term = world.status(name).term;
            if term != self.term {
                world.violate("an election without a fault", format!("{name} is in term {term}"));
            }
        }

        for (name, running) in world.nodes.borrow().iter() {
            for usage in usages(running, &world.plan.limits) {
                if usage.used > usage.limit {
                    let case = format!("{name} uses {} of {}", usage.used, usage.limit);
                    world.violate(format!("{} exceed their limit", usage.what), case);
                }
            }
        }

        // One more chunk is on its way to its quorum.
        let held = world.quorum_chunks.count();
        let limit = world.plan.limits.unfinished_chunks() + 1;
        if held > limit {
            world.violate("the quorum writer holds too much", format!("{held} of {limit} chunks"));
        }
    }
}

struct Usage {
    what: &'static str,
    used: usize,
    limit: usize,
}

/// Returns what a node has in progress for the application.
fn usages(running: &RunningNode, limits: &Limits) -> [Usage; 5] {
    let transfers = running.node.transfer_service().stats().running;
    let incoming = |purposes: &[&str]| -> Vec<&RunningTransfer> {
        let incoming = transfers.iter().filter(|it| it.is_incoming);
        incoming.filter(|it| purposes.contains(&it.purpose.as_str())).collect()
    };
    let pushes = incoming(&[INBOX, MEMORY, PIPE, REPLICA]).len();
    let memory: u64 = incoming(&[MEMORY]).iter().filter_map(|it| it.total).sum();
    let requests = running.handlers.large_requests.count() * LARGE_REQUEST;
    [
        Usage { what: "incoming pushes", used: pushes, limit: limits.max_incoming },
        Usage { what: "fetches", used: incoming(&[FETCH]).len(), limit: limits.max_incoming },
        Usage { what: "bytes of chunks", used: memory as usize, limit: limits.max_memory },
        Usage { what: "calls", used: running.handlers.calls.count(), limit: limits.calls },
        Usage { what: "bytes of requests", used: requests, limit: limits.request_memory },
    ]
}
