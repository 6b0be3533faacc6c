//! Tickets: `octopii send` and `octopii recv` between two machines without a cluster.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Read};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::FutureExt;
use octopii::internal::PairingSetup;
use octopii::internal::{decode_text, describe_content};
use octopii::network::Transport;
use octopii::transfer::{Pairing, PairingError, PairingOptions, Ticket, TicketError, TicketUse};
use octopii_ssh::internal::TICKET_VARIABLE;
use serde_json::json;

use crate::context::CommandContext;
use crate::exit::Failure;
use crate::files::read_limited;
use crate::output::CommandLine;
use crate::output::log::STDERR;
use crate::output::make_stdout_private;

/// Moves a ticket from the arguments to the environment, and starts this program again in the same
/// process.
///
/// All users of a machine can read the arguments of a process, but only its own user can read its
/// environment.
pub(crate) fn hide() -> Result<(), Failure> {
    let mut args: Vec<_> = std::env::args_os().collect();
    // Other commands can have arguments that look like a ticket.
    let command = args.iter().skip(1).find(|arg| !arg.as_bytes().starts_with(b"-"));
    if !command.is_some_and(|command| command == "send" || command == "recv") {
        return Ok(());
    }
    let Some(words) = find_ticket(&args) else { return Ok(()) };

    let ticket: OsString = args.drain(words).collect();
    let name = args.remove(0);
    let failed = |e| Failure::failed(format!("cannot start this program again: {e}"));
    let program = std::env::current_exe().map_err(failed)?;
    // Returns only if it fails.
    Err(failed(Command::new(program).arg0(name).args(args).env(TICKET_VARIABLE, ticket).exec()))
}

/// Returns the positions of the arguments that form the first ticket.
fn find_ticket(args: &[OsString]) -> Option<Range<usize>> {
    for at in 1..args.len() {
        if let Some(count) = ticket_words(&args[at..]) {
            return Some(at..at + count);
        }
    }
    None
}

/// Returns the number of arguments that a ticket at the start of `args` takes. A line break in a
/// pasted ticket can split it.
fn ticket_words(args: &[OsString]) -> Option<usize> {
    let first = args[0].to_str()?;
    if first.starts_with('-') || Path::new(first).exists() {
        return None;
    }

    let word =
        first.split_whitespace().next()?.trim_matches(|c: char| !c.is_alphanumeric() && c != '/');
    let most = if is_start(word) { args.len().min(4) } else { 1 };
    for count in 1..=most {
        let text = args[..count].join(OsStr::new(" "));
        if pasted(&text.to_string_lossy()).is_ok() {
            return Some(count);
        }
    }

    // A mistyped ticket is almost as secret as a correct one, and no name for a directory.
    Ticket::resembles(word).then_some(1)
}

/// Parses a ticket with what mail, chat programs and terminals add: quotes, punctuation, line
/// breaks, invisible characters, and the printed command around it. The checksum confirms the
/// result.
fn pasted(text: &str) -> Result<Ticket, TicketError> {
    let mut joined = String::new();
    let mut parsed = Err(TicketError::NotATicket);
    for word in text.split(|c: char| !c.is_ascii_alphanumeric()).skip_while(|word| !is_start(word))
    {
        joined.push_str(word);
        parsed = joined.parse();
        if matches!(parsed, Ok(_) | Err(TicketError::Version)) || joined.len() > Ticket::MAX_TEXT {
            break;
        }
    }
    parsed
}

fn is_start(word: &str) -> bool {
    word.to_ascii_lowercase().starts_with("octo") && !word.eq_ignore_ascii_case("octopii")
}

/// Returns the addresses for `--advertise`.
async fn resolve((host, port): &(String, u16)) -> Result<Vec<SocketAddr>, Failure> {
    let failed = |why: &dyn Display| Failure::failed(format!("--advertise {host}: {why}"));
    let found = tokio::net::lookup_host((host.as_str(), *port)).await.map_err(|e| failed(&e))?;
    let found: Vec<_> =
        found.filter(|addr| !addr.ip().is_unspecified() && !addr.ip().is_multicast()).collect();
    match found.is_empty() {
        true => Err(failed(
            &"no machine can connect to this address: name the public address that is \
                 forwarded to this machine",
        )),
        false => Ok(found),
    }
}

/// Returns the ticket for this command, if there is one. `typed` is the argument in its place,
/// where `-` stands for standard input. Without it, the ticket comes from the environment.
pub(crate) fn read(typed: Option<&OsStr>, permits: TicketUse) -> Result<Option<Ticket>, Failure> {
    let text = match typed {
        Some(typed) if typed == "-" => {
            read_pasted().map_err(|e| Failure::failed(format!("cannot read the ticket: {e}")))?
        }
        Some(typed) => typed.to_string_lossy().into_owned(),
        None => match std::env::var(TICKET_VARIABLE) {
            Ok(text) if !text.is_empty() => text,
            _ => return Ok(None),
        },
    };
    let ticket = pasted(&text).map_err(Failure::failed)?;
    match (ticket.permits(), permits) {
        (TicketUse::Send, TicketUse::Receive) => Err(Failure::failed(
            "this ticket is for sending: type octopii send, your files, and then the ticket",
        )),
        (TicketUse::Receive, TicketUse::Send) => Err(Failure::failed(
            "this ticket is for receiving: type octopii recv, and then the ticket",
        )),
        _ => Ok(Some(ticket)),
    }
}

/// Reads lines of standard input until they contain a ticket. The input can stay open after it.
fn read_pasted() -> io::Result<String> {
    let limit = 2 * Ticket::MAX_TEXT;
    let mut bytes = Vec::new();
    if io::stdin().is_terminal() {
        STDERR.line(
            "Paste the ticket, and press Enter. If nothing happens, press Ctrl-D to see what is \
             wrong with the ticket.",
        );
    }
    let mut input = io::stdin().lock().take(limit as u64 + 1);
    while input.read_until(b'\n', &mut bytes)? > 0
        && pasted(&String::from_utf8_lossy(&bytes)).is_err()
    {}
    decode_bounded(bytes, limit)
}

/// How two machines meet: with the ticket of the other one, or with one that this command prints.
pub(crate) struct PairingPlan {
    pub(crate) ticket: Option<Ticket>,
    /// The use of a printed ticket.
    pub(crate) permits: TicketUse,
    /// The command for the other machine, without the ticket.
    pub(crate) other: CommandLine,
    pub(crate) options: PairingOptions,
    /// Time after which a printed ticket expires.
    pub(crate) lifetime: Option<Duration>,
    pub(crate) advertise: Option<(String, u16)>,
}

impl PairingPlan {
    /// Returns whether the command waits for further machines after the first one.
    pub(crate) fn serves_many(&self) -> bool {
        self.options.reusable && self.ticket.is_none()
    }

    /// Connects to the issuer of the ticket. Without a ticket, issues and prints one.
    pub(crate) async fn pair(
        &self,
        cx: &mut CommandContext,
        takes_any_order: bool,
    ) -> Result<Pairing, Failure> {
        let runtime = &cx.runtime;
        let advertised = match &self.advertise {
            Some(address) => resolve(address).await?,
            None => Vec::new(),
        };

        // The side that prints the ticket dials nothing, so there the choice of TCP means to listen
        // on it.
        cx.endpoint.tcp |= self.ticket.is_none() && cx.endpoint.transport == Transport::Tcp;
        let options = PairingOptions {
            advertised: advertised.clone(),
            endpoint: cx.endpoint.clone(),
            ..self.options.clone()
        };
        let setup = PairingSetup { vfs: cx.links.vfs(), takes_any_order };
        let pairing = match &self.ticket {
            Some(ticket) => Pairing::join_on(runtime, ticket, options, setup).boxed_local(),
            None => Pairing::issue_for(self.lifetime, runtime, self.permits, options, setup)
                .boxed_local(),
        };
        let pairing = pairing.await.map_err(failure)?;
        pairing.node().transfer_service().defer_sweeps();
        cx.nodes.push(pairing.node().clone());

        if self.ticket.is_none() {
            self.print_ticket(cx, &pairing, &advertised)?;
        }
        Ok(pairing)
    }

    /// Prints the command for the other machine. Fails if nobody can read it.
    fn print_ticket(
        &self,
        cx: &CommandContext,
        pairing: &Pairing,
        advertised: &[SocketAddr],
    ) -> Result<(), Failure> {
        make_stdout_private()?;
        let text = pairing.ticket().expose();
        let port = pairing.node().local_addr().port();
        let through = match advertised.first() {
            Some(addr) => {
                format!(", through {}", SocketAddr::new(addr.ip(), pairing.ticket().port()))
            }
            None => String::new(),
        };
        let command = self.other.clone().arg(&text).to_string();
        let uses = match (self.options.reusable, self.lifetime) {
            (true, Some(_)) => "until the ticket expires",
            (true, None) => "until you stop this command",
            (false, _) => "once",
        };
        let kinds = if cx.endpoint.tcp { "UDP or TCP" } else { "UDP" };

        cx.output.quiet(false).result(
            format_args!(
                "On the other machine, type:\n\n    {command}\n\nThis works {uses}. The other machine connects to {kinds} port {port} here{through}."
            ),
            &json!({ "event": "ticket", "ticket": text, "command": command, "port": port }),
        );
        if !cx.output.is_open() {
            return Err(Failure::failed(
                "cannot print the ticket: check where standard output goes",
            ));
        }
        Ok(())
    }
}

pub(crate) fn failure(error: PairingError) -> Failure {
    match error {
        PairingError::Unreachable { .. } | PairingError::Lost { .. } => Failure::unreachable(error),
        _ => Failure::failed(error),
    }
}

/// Reads a text of at most `limit` bytes, from a file or else from standard input. The error
/// describes any other content.
pub(crate) fn read_bounded(file: Option<&Path>, limit: usize) -> io::Result<String> {
    decode_bounded(read_limited(file, limit)?, limit)
}

fn decode_bounded(bytes: Vec<u8>, limit: usize) -> io::Result<String> {
    if bytes.len() > limit {
        let found = describe_content(&bytes).unwrap_or("binary data");
        return Err(io::Error::other(format!(
            "it has more than {limit} bytes, and seems to be {found}"
        )));
    }
    decode_text(bytes)
}
