//! Checks a token before each handler, and traces the calls. `cargo run --example authentication`

use std::time::Duration;

use octopii::rpc::{Context, Router};
use octopii::{Code, OctopiiNode, OctopiiRuntime, Status, testing};

octopii::service! {
    extensible mod orders = "orders" {
        fn place(item: String) -> String;
    }
}

struct User(String);

fn authenticate(context: &mut Context) -> Result<(), Status> {
    // A real service verifies a signature here.
    if context.metadata.get_str("token") != Some("token-of-ann") {
        return Err(Status::new(Code::PermissionDenied, "log in first"));
    }
    context.extensions.insert(User("ann".to_owned()));
    Ok(())
}

struct Shop;

impl orders::Service for Shop {
    async fn place(&self, context: Context, item: String) -> Result<String, Status> {
        let User(name) = context.extensions.get().ok_or(Status::new(Code::Internal, "no user"))?;
        tracing::info!("placing an order");
        Ok(format!("{item} for {name}"))
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .without_time()
        .with_env_filter("authentication=info,octopii::call=debug")
        .init();
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(2);
    runtime.block_on(async {
        let mut router = Router::new();
        orders::register(&mut router, Shop);
        router.intercept(authenticate);
        let server =
            OctopiiNode::builder(configs[0].clone()).router(router).start(&runtime).await?;
        let caller = OctopiiNode::start(configs[1].clone(), &runtime).await?;

        let as_ann = caller
            .rpc()
            .intercept(|call| Ok(call.options_mut().metadata.set("token", "token-of-ann")?));
        for rpc in [caller.rpc(), &as_ann] {
            match orders::Client::new(rpc, server.local_addr(), Duration::from_secs(5))
                .place("tea".into())
                .await
            {
                Ok(order) => println!("{order}"),
                Err(status) => println!("{status}"),
            }
        }
        Ok(())
    })
}
