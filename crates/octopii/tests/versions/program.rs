//! One side of the table of versions, for `just compat`: `service_versions old|new DIR`.
//!
//! A released library runs the old types, and this library the new ones. Each side serves, and
//! calls the other one.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test fails by panicking")]

mod additions;
mod table;

use std::path::Path;
use std::time::Duration;

use octopii::rpc::Router;
use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use table::{New, Old, REQUESTS, RESPONSES, new, old};

fn main() {
    let [_, side, dir] = &Vec::from_iter(std::env::args())[..] else {
        panic!("usage: service_versions old|new DIR")
    };
    let dir = Path::new(dir);
    let is_old = side == "old";
    // Waits for the other side, and returns what it has said at this step.
    let meet = |step: &str, word: String| {
        std::fs::write(dir.join(format!("{step}-{is_old}")), word).unwrap();
        loop {
            match std::fs::read_to_string(dir.join(format!("{step}-{}", !is_old))) {
                Ok(word) if !word.is_empty() => return word,
                _ => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    };
    let runtime = OctopiiRuntime::new(2);
    let mut router = Router::new();
    if is_old {
        old::register(&mut router, ());
        additions::old::register(&mut router, ());
    } else {
        new::register(&mut router, ());
        additions::new::register(&mut router, ());
    }
    let config = Config {
        consensus: false,
        identity: IdentitySource::LocalAuthority(dir.join("authority")),
        ..Config::new(dir.join(side))
    };
    let node =
        runtime.block_on(OctopiiNode::builder(config).router(router).start(&runtime)).unwrap();
    let to = meet("address", node.local_addr().to_string()).parse().unwrap();
    let carry = |way, value: &_| match is_old {
        true => runtime.block_on(old::Client::carry(node.rpc(), to, way, value)),
        false => runtime.block_on(new::Client::carry(node.rpc(), to, way, value)),
    };

    let (to_old, to_new) = if is_old { (RESPONSES, REQUESTS) } else { (REQUESTS, RESPONSES) };
    for case in table::cases() {
        for way in to_old {
            match carry(way, &case.value) {
                // A released side refuses every hidden field that it lacks.
                Err(status) if case.is_hidden => {
                    assert!(status.message.contains("would lose"), "{status}");
                }
                outcome => case.check::<Old>(way, outcome),
            }
        }
        if case.addition.is_some() {
            continue;
        }
        for way in to_new {
            match carry(way, &case.value) {
                // A released caller refuses a variant that has moved back.
                Err(status) if is_old && status.message.contains("variant 1, Done") => {}
                outcome => case.check::<New>(way, outcome),
            }
        }
    }
    if is_old {
        runtime.block_on(additions::call_new_server(node.rpc(), to));
    } else {
        runtime.block_on(additions::call_old_server(node.rpc(), to));
    }
    meet("end", "passed".to_owned());
    println!("the {side} side has passed");
}
