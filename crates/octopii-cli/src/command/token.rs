//! `octopii token`, and the token of `octopii node --join`.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use octopii::OctopiiRuntime;
use octopii::identity::{JoinToken, TokenRequest, TokenState};
use octopii::vfs::describe_content;
use serde_json::json;

use crate::args::{Token, TokenCommand};
use crate::command::kv::client;
use crate::exit::Failure;
use crate::output::Output;
use crate::ticket::read_bounded;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Token) -> Result<(), Failure> {
    let client = client(runtime, args.target)?;
    let outcome = ask(&client, *output, args.command).await;
    client.close().await;
    outcome
}

async fn ask(client: &octopii::Client, output: Output, command: TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Create { role, ttl, id, addresses } => {
            let request =
                TokenRequest { role: role.to_string(), lifetime_secs: ttl.as_secs(), node_id: id, addresses };
            let token = client.create_token(&request).await?;
            let object = json!({
                "token": token.expose(),
                "id": token.verifier().short(),
                "role": role.to_string(),
                "expires": seconds(token.expires()),
                "addresses": token.addresses(),
            });
            output.result(token.expose(), &object);
        }
        TokenCommand::List => {
            let tokens = client.tokens().await?;
            output.line(format_args!("{:<16} {:<9} {:>8} {:<8} EXPIRES", "TOKEN", "ROLE", "NODE", "STATE"));
            for token in tokens {
                let state = match token.state {
                    TokenState::Waiting => "waiting",
                    TokenState::Used => "used",
                    TokenState::Expired => "expired",
                };
                let line = format!(
                    "{:<16} {:<9} {:>8} {:<8} {}",
                    token.id,
                    token.role,
                    token.node_id,
                    state,
                    relative_time(token.expires)
                );
                output.result(line, &json!(token));
            }
        }
        TokenCommand::Revoke { id } => {
            if !client.revoke_token(&id).await? {
                return Err(Failure::failed(format!(
                    "there is no token {id}; `octopii token list` shows all tokens"
                )));
            }
            output.result("ok", &json!({ "ok": true }));
        }
    }
    Ok(())
}

/// Reads a join token from a file, from standard input (`-`) or from `$OCTOPII_JOIN`. Never accepts it on the
/// command line, which every user of the machine can read.
///
/// A node that has joined needs no token. For its `data_dir`, a missing or empty file is therefore no error.
pub(crate) fn read_join_token(source: Option<&Path>, data_dir: &Path) -> Result<Option<JoinToken>, Failure> {
    const LIMIT: usize = JoinToken::MAX_TEXT + 64;
    let (origin, text) = match source {
        Some(path) if path.as_os_str().as_encoded_bytes().starts_with(b"octopii-join-") => {
            return Err(Failure::failed(
                "every user of this machine can read a token on the command line: use --join with a file that contains it, or with - for \
                 standard input, or set OCTOPII_JOIN. Revoke this token if other people use the machine",
            ));
        }
        Some(path) if path.as_os_str() == "-" => {
            (Path::new("standard input"), read_bounded(io::stdin(), LIMIT))
        }
        Some(path) => (path, std::fs::File::open(path).and_then(|file| read_bounded(file, LIMIT))),
        None => match std::env::var("OCTOPII_JOIN") {
            Ok(text) if !text.is_empty() => (Path::new("OCTOPII_JOIN"), Ok(text)),
            _ => return Ok(None),
        },
    };
    let is_gone =
        text.as_ref().map_or_else(|e| e.kind() == io::ErrorKind::NotFound, |text| text.trim().is_empty());
    if is_gone && data_dir.join("identity.pem").exists() {
        return Ok(None);
    }
    let origin = origin.display();
    let text = text.map_err(|e| Failure::failed(format!("cannot read the token from {origin}: {e}")))?;
    text.trim().parse().map(Some).map_err(|e| match describe_content(text.trim().as_bytes()) {
        Some(found) if !text.contains("octopii-join-") => {
            Failure::failed(format!("{origin} seems to be {found}: {e}"))
        }
        _ => Failure::failed(e),
    })
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Formats a time relative to now. `at` is in seconds since the Unix epoch.
pub(crate) fn relative_time(at: u64) -> String {
    let now = seconds(SystemTime::now());
    let rounded = |secs: u64| indicatif::HumanDuration(Duration::from_secs(secs)).to_string();
    if at > now { format!("in {}", rounded(at - now)) } else { format!("{} ago", rounded(now - at)) }
}
