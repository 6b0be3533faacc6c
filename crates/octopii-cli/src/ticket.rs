//! Tickets: `octopii send` and `octopii recv` between two machines without a cluster.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use octopii::OctopiiRuntime;
use octopii::transfer::{Pairing, PairingError, PairingOptions, Ticket, TicketUse};
use octopii::vfs::{decode_text, describe_content};
use serde_json::json;

use crate::args::TicketArgs;
use crate::exit::Failure;
use crate::output::Output;

/// Environment variable with a ticket.
pub(crate) const VARIABLE: &str = "OCTOPII_TICKET";

/// Moves a ticket from the arguments to the environment, and starts this program again in the same process.
///
/// All users of a machine can read the arguments of a process, but only its own user can read its environment.
pub(crate) fn hide() -> Result<(), Failure> {
    let mut args: Vec<_> = std::env::args_os().collect();
    // Other commands can have arguments that look like a ticket.
    let command = args.iter().skip(1).find(|arg| !arg.as_bytes().starts_with(b"-"));
    if !command.is_some_and(|command| command == "send" || command == "recv") {
        return Ok(());
    }
    let is_ticket = |arg: &OsString| arg.to_str().is_some_and(Ticket::resembles) && !Path::new(arg).exists();
    let Some(at) = args.iter().skip(1).position(is_ticket) else { return Ok(()) };
    let ticket = args.remove(at + 1);
    let name = args.remove(0);
    let failed = |e| Failure::failed(format!("cannot start this program again: {e}"));
    let program = std::env::current_exe().map_err(failed)?;
    // Returns only if it fails.
    Err(failed(Command::new(program).arg0(name).args(args).env(VARIABLE, ticket).exec()))
}

/// Returns the ticket for this command, if there is one. `typed` is the argument in its place, where `-` stands
/// for standard input. Without it, the ticket comes from the environment.
pub(crate) fn read(typed: Option<&OsStr>, permits: TicketUse) -> Result<Option<Ticket>, Failure> {
    let text = match typed {
        Some(typed) if typed == "-" => {
            let reading = read_bounded(io::stdin(), 2 * Ticket::MAX_TEXT);
            reading.map_err(|e| Failure::failed(format!("cannot read the ticket: {e}")))?
        }
        Some(typed) => typed.to_string_lossy().into_owned(),
        None => match std::env::var(VARIABLE) {
            Ok(text) if !text.is_empty() => text,
            _ => return Ok(None),
        },
    };
    let ticket: Ticket = text.parse().map_err(Failure::failed)?;
    match (ticket.permits(), permits) {
        (TicketUse::Send, TicketUse::Receive) => Err(Failure::failed(
            "this ticket is for sending: type octopii send, your files, and then the ticket",
        )),
        (TicketUse::Receive, TicketUse::Send) => {
            Err(Failure::failed("this ticket is for receiving: type octopii recv, and then the ticket"))
        }
        _ => Ok(Some(ticket)),
    }
}

/// Connects to the issuer of `ticket`. Without a ticket, issues one and prints the command for the other
/// machine. `permits` is the use of the printed ticket.
pub(crate) async fn pair(
    runtime: &OctopiiRuntime,
    output: Output,
    ticket: Option<Ticket>,
    permits: TicketUse,
    args: &TicketArgs,
) -> Result<Pairing, Failure> {
    let options = PairingOptions {
        bind: args.listen,
        lifetime: args.ttl,
        reusable: args.keep,
        ..PairingOptions::default()
    };
    if let Some(ticket) = ticket {
        return Pairing::join(runtime, &ticket, options).await.map_err(failure);
    }
    let pairing = Pairing::issue(runtime, permits, options).await.map_err(failure)?;
    let (text, port) = (pairing.ticket().expose(), pairing.ticket().port());
    let command = match permits {
        TicketUse::Receive => format!("octopii recv {text}"),
        TicketUse::Send => format!("octopii send FILE {text}"),
    };
    let uses = if args.keep { "until you stop this command" } else { "once" };
    output.result(
        format_args!(
            "On the other machine, type:\n\n    {command}\n\nThis works {uses}. The other machine connects to UDP port {port} here."
        ),
        &json!({ "event": "ticket", "ticket": text, "command": command, "port": port }),
    );
    if !output.is_open() {
        pairing.close().await;
        return Err(Failure::failed("cannot print the ticket: check where standard output goes"));
    }
    Ok(pairing)
}

pub(crate) fn failure(error: PairingError) -> Failure {
    match error {
        PairingError::Unreachable { .. } | PairingError::Lost { .. } => Failure::unreachable(error),
        _ => Failure::failed(error),
    }
}

/// Reads a text of at most `limit` bytes. The error describes any other content.
pub(crate) fn read_bounded(from: impl Read, limit: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    if from.take(limit as u64 + 1).read_to_end(&mut bytes)? > limit {
        let found = describe_content(&bytes).unwrap_or("binary data");
        return Err(io::Error::other(format!("it has more than {limit} bytes, and seems to be {found}")));
    }
    decode_text(bytes)
}
