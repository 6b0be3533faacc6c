//! A replicated queue: a client adds jobs, and whichever node leads runs them.
//! `cargo run --example job_queue`

use std::collections::VecDeque;

use octopii::{ConsensusError, OctopiiNode, OctopiiRuntime, Replica, Replicated, testing};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Queue(VecDeque<String>);

#[derive(Serialize, Deserialize)]
enum Command {
    Add(String),
    Finish(String),
}

impl Replicated for Queue {
    type Command = Command;
    type Reply = usize;

    fn apply(&mut self, command: Command) -> usize {
        match command {
            Command::Add(job) => self.0.push_back(job),
            Command::Finish(job) => self.0.retain(|other| *other != job),
        }
        self.0.len()
    }
}

/// Runs jobs while this node leads. Ends with the node.
async fn schedule(queue: Replica<Queue>) {
    let mut leaders = queue.leader_changes();
    let mut leader = leaders.next().await;
    while let Some(current) = leader {
        tokio::select! {
            biased;
            next = leaders.next() => leader = next,
            Err(error) = consume(&queue), if current == Some(queue.node_id()) => match error {
                ConsensusError::Stopped(_) => return,
                error => eprintln!("trying again: {error}"),
            },
        }
    }
}

/// A job leaves the queue only after it has run, so the next leader repeats an interrupted one.
async fn consume(queue: &Replica<Queue>) -> Result<(), ConsensusError> {
    loop {
        while let Some(job) = queue.read(|queue| queue.0.front().cloned()).await? {
            println!("node {} runs {job}", queue.node_id());
            queue.propose(Command::Finish(job)).await?;
        }
        queue.changed().await?;
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(3);
    runtime.block_on(async {
        let mut nodes = Vec::new();
        for config in configs.iter() {
            let queue = OctopiiNode::builder(config.clone())
                .replicate(Queue::default())
                .start(&runtime)
                .await?;
            queue.executor().spawn(schedule(queue.clone()));
            nodes.push(queue);
        }
        // In production, `octopii cluster issue --role client` makes its certificate.
        let client = testing::client(&configs, &runtime);

        for job in ["resize", "upload"] {
            client.propose_command::<Queue>(Command::Add(job.to_owned())).await?;
            while !nodes[0].read(|queue| queue.0.is_empty()).await? {
                nodes[0].changed().await?;
            }
            // Another node must run the next job.
            let leader = nodes.iter().position(|node| node.is_leader()).unwrap_or_default();
            nodes.remove(leader).shutdown().await;
        }
        nodes[0].shutdown().await;
        Ok(())
    })
}
