//! `octopii call`.

mod request_check;

use std::io::BufRead;

use octopii::internal::METHODS;
use octopii::rpc::{
    CallOptions, Encoding, MethodInfo, ResponseMetadata, Responses, RpcClient, Sender,
};
use octopii::{Client, Code, Status};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::args::CallArgs;
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::output::{CommandLine, Output};

pub(crate) async fn run(cx: &mut CommandContext, args: CallArgs) -> Result<(), Failure> {
    let client = cx.client(
        std::slice::from_ref(&args.peer),
        args.identity.identity.as_deref(),
        args.timeout,
    )?;
    call(&client, cx.output, &args).await
}

async fn call(client: &Client, output: Output, args: &CallArgs) -> Result<(), Failure> {
    let rpc = client.rpc();
    let started = Instant::now();
    let list =
        || rpc.call(&args.peer, METHODS, &(), args.timeout.saturating_sub(started.elapsed()));
    let mut listed: Result<Vec<MethodInfo>, Status> = list().await;
    // A starting node refuses calls. The request for its status waits until it takes them.
    let left = args.timeout.saturating_sub(started.elapsed());
    if listed.as_ref().is_err_and(|status| status.code == Code::Unavailable)
        && matches!(timeout(left, client.status_of(&args.peer)).await, Ok(Ok(_)))
    {
        listed = list().await;
    }
    let methods = listed.map_err(|status| {
        // Listing methods changes nothing, so a missing answer leaves no unknown outcome.
        if status.code.is_outcome_unknown() {
            Failure::unreachable(status.message)
        } else {
            status.into()
        }
    })?;
    let called = if args.list { None } else { args.method.as_deref() };
    let Some(name) = called else {
        let wanted =
            |m: &&MethodInfo| args.method.as_deref().is_none_or(|name| m.name.starts_with(name));
        return methods.iter().filter(wanted).try_for_each(|method| print_method(output, method));
    };
    let method = methods.iter().find(|m| m.name == name).ok_or_else(|| {
        Failure::failed(format!(
            "{} has no method {name:?}; `{}` lists its methods",
            args.peer,
            CommandLine::new("call --list").arg(&args.peer).same_peers()
        ))
    })?;
    if !method.json {
        return Err(Failure::failed(format!(
            "{name} expects raw bytes, not JSON: call this method from a program"
        )));
    }
    let left = args.timeout.saturating_sub(started.elapsed());
    if left.is_zero() {
        return Err(Failure::unreachable(format!(
            "{name} was not called, because the time limit had already expired: allow more time \
             with --timeout"
        )));
    }
    let mut options = CallOptions::new(left).encoding(Encoding::Json);
    options.idempotent = method.idempotent;
    let received = ResponseMetadata::new();
    options.response_metadata = args.verbose.then(|| received.clone());
    let outcome =
        call_method(rpc, output, args, method, options).await.map_err(|error| match error {
            CallError::Local(failure) => failure,
            CallError::Remote(mut status) => {
                if status.code == Code::InvalidArgument {
                    status.message.push_str("; ");
                    status.message.push_str(&request_check::describe_request(method));
                }
                status.into()
            }
        });
    if args.verbose {
        // Print the metadata even if the call failed.
        output.metadata(&received.get());
    }
    outcome
}

/// Origin of an error: this command or the peer.
enum CallError {
    Local(Failure),
    Remote(Status),
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        Self::Local(failure)
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self::Remote(status)
    }
}

async fn call_method(
    rpc: &RpcClient,
    output: Output,
    args: &CallArgs,
    method: &MethodInfo,
    options: CallOptions,
) -> Result<(), CallError> {
    let name = method.name.as_str();
    let request = || parse(args, method, args.request.as_deref().unwrap_or("null"));
    match (method.streams_requests, method.streams_responses) {
        (false, false) => {
            let answer: Value = rpc.call(&args.peer, name, &request()?, options).await?;
            output.value(&answer);
        }
        (false, true) => {
            let responses = rpc.server_stream(&args.peer, name, &request()?, options).await?;
            print(output, responses).await?;
        }
        (true, false) => {
            let (sender, response) =
                rpc.client_stream::<Value, Value>(&args.peer, name, options).await?.split();
            stream_requests(output, args, method, sender, response).await?;
        }
        (true, true) => {
            let (sender, responses) =
                rpc.bidirectional::<Value, Value>(&args.peer, name, options).await?;
            stream_requests(output, args, method, sender, responses).await?;
        }
    }
    Ok(())
}

/// Sends the typed requests and prints the responses. Ends with the last response, even if there
/// are more requests.
async fn stream_requests(
    output: Output,
    args: &CallArgs,
    method: &MethodInfo,
    mut sender: Sender<Value>,
    responses: Responses<Value>,
) -> Result<(), CallError> {
    let mut lines = requests(args.request.clone())?;
    let sending = async {
        while let Some(line) = lines.recv().await {
            match sender.send(&parse(args, method, &line?)?).await {
                Ok(()) => {}
                // The responses contain the reason.
                Err(status) if status.code == Code::Cancelled => return Ok(()),
                Err(status) => return Err(status.into()),
            }
        }
        // If the peer no longer accepts requests, its responses show that.
        let _ = sender.finish().await;
        Ok::<_, CallError>(())
    };
    let mut printing = std::pin::pin!(print(output, responses));
    tokio::select! {
        printed = &mut printing => printed,
        sent = sending => {
            sent?;
            printing.await
        }
    }
}

async fn print(output: Output, mut responses: Responses<Value>) -> Result<(), CallError> {
    while let Some(response) = responses.next().await {
        output.value(&response?);
        if !output.is_open() {
            break;
        }
    }
    Ok(())
}

fn parse(args: &CallArgs, method: &MethodInfo, text: &str) -> Result<Value, Failure> {
    let request = serde_json::from_str(text).map_err(|e| {
        let description = request_check::describe_request(method);
        Failure::failed(format!(
            "the request is not JSON: {e} (text needs quotes: '\"text\"'); {description}"
        ))
    })?;
    if args.unchecked { Ok(request) } else { request_check::check(method, request) }
}

/// Returns the request from the command line, or else the lines of standard input.
fn requests(typed: Option<String>) -> Result<mpsc::Receiver<Result<String, Failure>>, Failure> {
    let (sender, receiver) = mpsc::channel(16);
    // Use a detached thread, because a read from a terminal cannot be interrupted.
    let reading = std::thread::Builder::new().spawn(move || {
        if let Some(line) = typed {
            let _ = sender.blocking_send(Ok(line));
            return;
        }
        for line in std::io::stdin().lock().lines() {
            let line =
                line.map_err(|e| Failure::failed(format!("cannot read standard input: {e}")));
            if line.as_ref().is_ok_and(|line| line.trim().is_empty()) {
                continue;
            }
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    reading.map_err(|e| Failure::failed(format!("cannot start a thread: {e}")))?;
    Ok(receiver)
}

fn print_method(output: Output, method: &MethodInfo) -> Result<(), Failure> {
    let signature = method.json_signature();
    let types = method.json_types();
    let mut line = signature.clone();
    if !method.json {
        line.push_str("  [bytes only]");
    }
    for detail in method.doc.lines().chain(types.iter().map(String::as_str)) {
        line.push_str("\n    ");
        line.push_str(detail);
    }
    let mut value = serde_json::to_value(method).map_err(Failure::failed)?;
    value["json_signature"] = signature.into();
    value["json_types"] = types.into();
    output.result(line, &value);
    Ok(())
}
