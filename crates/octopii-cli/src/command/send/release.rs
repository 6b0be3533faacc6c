//! `octopii send --release`: a new version on every host, and then the switch on all of them.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::join_all;
use octopii::internal::direct::Sender;
use serde_json::json;

use crate::delivery::Delivery;
use crate::exit::{Failure, one_line};
use crate::output::progress::TransferBars;
use crate::output::{bytes, counted};
use crate::plan::Item;

const NOT_SWITCHED: &str = "stopped; no host has switched, and the same command continues";

pub(super) async fn send(delivery: &mut Delivery, item: &Item) -> Result<(), Failure> {
    let output = delivery.output;
    let hosts = delivery.resolve(NOT_SWITCHED).await?;
    let bars = TransferBars::new(output, &hosts.found);
    let mut plan = item.options.clone();
    let node = delivery.node.clone();
    plan.on_progress(Arc::new(bars.callback()));
    // The end of a wait removes its bars for good.
    let none = TransferBars::new(output, &[]);
    let sender = delivery.wait(NOT_SWITCHED, &none, pin!(Sender::new(&node, &item.path, plan))).await??;
    let addresses: Vec<_> = hosts.addresses().collect();
    let uploads = delivery.wait(NOT_SWITCHED, &bars, pin!(sender.upload(&addresses))).await?;
    let report = |label: &str, error: &str| {
        let object = json!({ "peer": label, "success": false, "error": error });
        output.quiet(false).result(format_args!("{label}  failed: {}", one_line(error)), &object);
    };
    let all = uploads.len();
    let mut ready = Vec::new();
    for ((label, addr), upload) in hosts.found.iter().zip(uploads) {
        match upload {
            Ok((version, sent)) => ready.push((label, *addr, version, sent)),
            Err(error) => report(label, &error.message),
        }
    }
    if ready.len() < all {
        return Err(Failure::failed(format!(
            "{} of {all} hosts failed, so no host has switched",
            all - ready.len()
        )));
    }
    let switching = join_all(ready.iter().map(|(_, addr, version, _)| sender.switch(*addr, *version)));
    let advice = "stopped during the switch; repeat the command to complete it";
    let switched = delivery.wait(advice, &bars, pin!(switching)).await?;
    let (files, size) = sender.size();
    let mut failed = 0;
    for ((label, _, version, sent), switched) in ready.into_iter().zip(switched) {
        let Ok(is_new) = switched.inspect_err(|error| report(label, &error.message)) else {
            failed += 1;
            continue;
        };
        let detail = if is_new { format!("{} uploaded", bytes(sent)) } else { "unchanged".to_owned() };
        let object = json!({
            "peer": label, "success": true, "version": version, "switched": is_new, "files": files, "bytes": size, "sent_bytes": sent,
        });
        let size = format!("{}, {}", counted(files, "file"), bytes(size));
        output.result(format_args!("{label}  version {version} is current ({size}, {detail})"), &object);
    }
    match failed {
        0 => Ok(()),
        _ => Err(Failure::failed(format!(
            "{failed} of {all} hosts have not completed the switch: repeat the command"
        ))),
    }
}
