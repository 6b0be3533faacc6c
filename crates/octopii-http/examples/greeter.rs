//! Serves the method of `docs/guides/calls.md` over HTTP.
//! `cargo run --example greeter`, optionally with another address as the argument.

use std::error::Error;

use octopii::rpc::{Context, Router};
use octopii::{Config, HttpSettings, OctopiiNode, OctopiiRuntime, Status};
use octopii_http::HttpServer;

octopii::service! {
    /// Greets its callers.
    pub mod greeter = "greeter" {
        /// Returns a greeting for `name`.
        fn greet(name: String) -> String;
    }
}

struct Greeter;

impl greeter::Service for Greeter {
    async fn greet(&self, _: Context, name: String) -> Result<String, Status> {
        Ok(format!("hello {name}"))
    }
}

async fn serve_http(node: &OctopiiNode, address: &str) -> Result<HttpServer, Box<dyn Error>> {
    let mut settings = HttpSettings::default();
    settings.bind = Some(address.parse()?);
    settings.token_file = Some(node.data_dir().join("http-token"));
    let server = HttpServer::start(node, &settings).await?;
    println!("serving on {}", server.url());
    Ok(server)
}

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:4880".to_owned());
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let mut router = Router::new();
        greeter::register(&mut router, Greeter);
        let builder = OctopiiNode::builder(Config::new("server")).router(router);
        let node = builder.start(&runtime).await?;
        let _http = serve_http(&node, &address).await?;
        std::future::pending().await
    })
}
