//! `octopii http-token`.

use std::os::unix::ffi::OsStringExt;

use octopii::identity::{HttpToken, HttpTokenRequest, PeerRole};
use serde_json::{Value, json};

use crate::args::{HttpTokenCommand, Targeted};
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::output::{CommandLine, display_name, make_stdout_private, relative_time};

pub(crate) async fn run(
    cx: &mut CommandContext,
    args: Targeted<HttpTokenCommand>,
) -> Result<(), Failure> {
    let client = args.target.client(cx)?;
    let output = cx.output;
    match args.command {
        HttpTokenCommand::Create { name, role, ttl, read_only, prefixes, releases } => {
            if role == PeerRole::Member {
                return Err(Failure::failed(
                    "an HTTP token cannot have the permissions of a node: use --role client or \
                     operator",
                ));
            }
            let mut request = HttpTokenRequest::default();
            request.name = name;
            request.ttl = ttl;
            request.is_read_only = read_only;
            request.is_operator = role == PeerRole::Operator;
            request.prefixes = prefixes.into_iter().map(OsStringExt::into_vec).collect();
            request.releases = releases;
            make_stdout_private()?;
            let (secret, token) = client.create_http_token(&request).await?;
            let mut object = describe(&token);
            object["token"] = secret.clone().into();
            output.result(secret, &object);
        }
        HttpTokenCommand::List => {
            let tokens = client.http_tokens().await?;
            output.line(format_args!(
                "{:<16} {:<16} {:<8} {:<14} ACCESS",
                "ID", "NAME", "ROLE", "EXPIRES"
            ));
            for token in tokens {
                let keys = token.key_prefixes().map(|prefix| match prefix {
                    [] => "all keys".to_owned(),
                    _ => display_name(prefix),
                });
                let releases =
                    token.releases().map(|name| format!("release {}", display_name(name)));
                let access: Vec<_> = keys.chain(releases).collect();
                let line = format!(
                    "{:016x} {:<16} {:<8} {:<14} {} {}",
                    token.id(),
                    display_name(&token.name),
                    role(&token),
                    relative_time(token.expires),
                    if token.is_read_only { "read" } else { "write" },
                    if access.is_empty() { "everything".to_owned() } else { access.join(" ") },
                );
                output.result(line, &describe(&token));
            }
        }
        HttpTokenCommand::Revoke { id } => {
            // The message does not repeat the argument, which can be the secret by mistake.
            let list = CommandLine::new("http-token list").same_peers();
            let missing = || {
                Failure::failed(format!(
                    "there is no HTTP token with this id; `{list}` shows all ids"
                ))
            };
            if !client
                .revoke_http_token(u64::from_str_radix(&id, 16).map_err(|_| missing())?)
                .await?
            {
                return Err(missing());
            }
            output.result("ok", &json!({ "ok": true }));
        }
    }
    Ok(())
}

fn role(token: &HttpToken) -> &'static str {
    if token.is_operator { "operator" } else { "client" }
}

fn describe(token: &HttpToken) -> Value {
    json!({
        "id": format!("{:016x}", token.id()),
        "name": token.name,
        "role": role(token),
        "expires": token.expires,
        "read_only": token.is_read_only,
        "prefixes": token.key_prefixes().map(String::from_utf8_lossy).collect::<Vec<_>>(),
        "releases": token.releases().collect::<Vec<_>>(),
    })
}
