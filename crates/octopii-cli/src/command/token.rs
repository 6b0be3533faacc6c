//! `octopii token`.

use octopii::identity::{TokenRequest, TokenState};
use serde_json::json;

use crate::args::{Targeted, TokenCommand};
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::output::{CommandLine, make_stdout_private, relative_time, unix_seconds, with_rights};

pub(crate) async fn run(
    cx: &mut CommandContext,
    args: Targeted<TokenCommand>,
) -> Result<(), Failure> {
    let client = args.target.client(cx)?;
    let output = cx.output;
    match args.command {
        TokenCommand::Create { role, ttl, id, addresses, rights } => {
            let rights = rights.rights().map_err(Failure::failed)?;
            let request = TokenRequest {
                role: role.to_string(),
                lifetime_secs: ttl.as_secs(),
                node_id: id,
                addresses,
            };
            make_stdout_private()?;
            let token = client.create_token_with(&request, &rights).await?;
            if let Some(id) = id {
                // The issuing node has checked the id, but `cluster issue` will not ask it.
                crate::issued::record(token.cluster(), id, role);
            }
            let object = json!({
                "token": token.expose(),
                "id": token.verifier().short(),
                "role": role.to_string(),
                "expires": unix_seconds(token.expires()),
                "addresses": token.addresses(),
            });
            output.result(token.expose(), &object);
        }
        TokenCommand::List => {
            let tokens = client.tokens().await?;
            let mut limited = client.token_rights().await?;
            output.line(format_args!(
                "{:<16} {:<9} {:>8} {:<8} EXPIRES",
                "TOKEN", "ROLE", "NODE", "STATE"
            ));
            for token in tokens {
                let state = match token.state {
                    TokenState::Waiting => "waiting",
                    TokenState::Used => "used",
                    TokenState::Expired => "expired",
                };
                let rights = limited.remove(&token.id).unwrap_or_default();
                let (limits, object) = with_rights(&rights, json!(token), "certificate_expires");
                let label = if rights.is_limited() { ", for a certificate" } else { "" };
                let line = format!(
                    "{:<16} {:<9} {:>8} {:<8} {}{label}{limits}",
                    token.id,
                    token.role,
                    token.node_id,
                    state,
                    relative_time(token.expires)
                );
                output.result(line, &object);
            }
        }
        TokenCommand::Revoke { id } => {
            if !client.revoke_token(&id).await? {
                return Err(Failure::failed(format!(
                    "there is no join token {id}; `{}` shows all tokens",
                    CommandLine::new("token list").same_peers()
                )));
            }
            output.result("ok", &json!({ "ok": true }));
        }
    }
    Ok(())
}
