//! Replicates a custom state machine, a bank, on three nodes.
//! `cargo run --example custom_state_machine`

use octopii::{OctopiiNode, OctopiiRuntime, Replicated, testing};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Bank(std::collections::BTreeMap<String, u64>);

impl Replicated for Bank {
    type Command = (String, String, u64);
    type Reply = Result<u64, String>;

    fn apply(&mut self, (from, to, amount): Self::Command) -> Self::Reply {
        let balance = self.0.get(&from).copied().unwrap_or_default();
        let rest =
            balance.checked_sub(amount).ok_or(format!("{from} has {balance}, not {amount}"))?;
        self.0.insert(from, rest);
        *self.0.entry(to).or_default() += amount;
        Ok(rest)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(3));
    runtime.block_on(async {
        let mut banks = Vec::new();
        for config in configs.iter() {
            let initial = Bank([("ann".into(), 100)].into());
            banks.push(
                OctopiiNode::builder(config.clone()).replicate(initial).start(&runtime).await?,
            );
        }
        banks[0].propose(("ann".into(), "bob".into(), 30)).await??;
        println!("refused: {:?}", banks[1].propose(("bob".into(), "ann".into(), 31)).await?);
        println!("total: {}", banks[2].read(|bank| bank.0.values().sum::<u64>()).await?);
        Ok(())
    })
}
