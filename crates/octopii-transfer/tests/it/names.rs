//! File names from senders are untrusted.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use octopii_testkit::{DEADLINE, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Existing, FailureCode, InboxPolicy, Offer, ReceivePolicy, Refusal,
    TransferError,
};

use crate::nodes::{BLOCK, CHECKPOINT, Node, content, names, quick, read};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

#[simulated]
async fn inbox_refuses_unsafe_names() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let long = "x".repeat(256);
    let hostile = [
        "",
        ".",
        "..",
        "../up",
        "/abs",
        "a/b",
        "a\0b",
        "..\x002fup",
        &long,
        ".octopii-00000000000000000000000000000000.part",
    ];
    for name in hostile {
        let options = plan_for("file").with(|it| it.set_name(Some(name.into())));
        let error =
            a.transfer.send(b.addr(), &ChunkSource::Memory("x".into()), options).await.unwrap_err();
        assert!(
            matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::BadName),
            "{name:?}: {error}"
        );
        assert!(!error.to_string().contains(char::is_control));
    }
    assert_eq!(names(&b.inbox()), [""; 0]);
    assert_eq!(names(b.dir.path()), [""; 0], "not even the inbox was needed");
}

/// Files keep their names. Only the output of programs needs escapes.
#[simulated]
async fn unusual_characters_in_names_arrive_unchanged() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    let _received = b.open_inbox();
    let send = async |name: &str| {
        let options = plan_for("file").with(|it| it.set_name(Some(name.into())));
        a.transfer.send(b.addr(), &ChunkSource::Memory("x".into()), options).await
    };
    let mut unusual = ["a\\b", "C:x", "Icon\r", "a\nb", "\x1b[2J", "\u{9b}31m", "\u{202e}gpj"];
    for name in unusual {
        assert_eq!(send(name).await.unwrap().name, Some(name.into()));
    }
    unusual.sort_unstable();
    assert_eq!(names(&b.inbox()), unusual);
    // File systems such as FAT do not accept all of them.
    vfs.fail(Op::Rename, 0, 1, ErrorKind::InvalidInput);
    let error = send("12:30.log").await.unwrap_err().to_string();
    assert!(error.contains("does not accept the character ':' in the name"), "{error}");
}

/// The content is long enough for a partial file with a journal.
#[simulated]
async fn names_of_255_bytes_in_any_encoding_arrive_and_get_numbers() {
    let (a, b) = (Node::new(1), Node::new(2));
    let _received = b.open_inbox();
    for letter in [b'x', 0xe9] {
        let name = |len: usize, end: &str| {
            OsStr::from_bytes(&[&vec![letter; len], end.as_bytes()].concat()).to_owned()
        };
        let source = a.dir.path().join(name(251, ".txt"));
        for (len, expected) in
            [(5 * BLOCK, name(251, ".txt")), (7, name(247, " (1).txt")), (7, name(247, " (1).txt"))]
        {
            std::fs::write(&source, content(len)).unwrap();
            let source = ChunkSource::File(source.clone());
            let receipt = a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap();
            assert!(read(&b.inbox().join(&expected)) == content(len));
            assert_eq!(receipt.name, Some(expected.into()));
        }
    }
    assert_eq!(std::fs::read_dir(b.inbox()).unwrap().count(), 4);
}

/// If a policy returns the name of the sender without a check, the file must still stay in its
/// directory.
#[simulated]
async fn destination_name_cannot_leave_its_directory() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.receive_into(
        "file",
        Destination::File {
            dir: b.inbox(),
            name: "../escaped".into(),
            existing: Existing::Replace,
        },
    );
    let source = ChunkSource::Memory("x".into());
    let error = a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::BadName),
        "{error}"
    );
    assert_eq!(names(b.dir.path()), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_files_with_one_name_are_all_stored() {
    let (a, b) = (Arc::new(Node::new(1)), Node::new(2));
    b.open_inbox();
    let tasks: Vec<_> = (0..8usize)
        .map(|i| {
            let (a, addr) = (Arc::clone(&a), b.addr());
            tokio::spawn(async move {
                let options = plan_for("file").with(|it| it.set_name(Some("same.bin".into())));
                a.transfer
                    .send(addr, &ChunkSource::Memory(content(1000 + i).into()), options)
                    .await
                    .unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    let mut lengths: Vec<_> = names(&b.inbox())
        .iter()
        .map(|name| {
            assert!(name.starts_with("same"), "{name}");
            let bytes = read(&b.inbox().join(name));
            assert!(bytes == content(bytes.len()));
            bytes.len()
        })
        .collect();
    lengths.sort_unstable();
    assert_eq!(lengths, (1000..1008).collect::<Vec<_>>());
}

type Choice = dyn Fn(&Offer) -> Result<Destination, Refusal> + Send + Sync;

/// Accepts no offer before two have arrived.
struct Meeting {
    destination: Box<Choice>,
    come: Mutex<usize>,
    changed: Condvar,
}

impl ReceivePolicy for Meeting {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let mut come = self.come.lock().unwrap();
        *come += 1;
        self.changed.notify_all();
        let waited = self.changed.wait_timeout_while(come, DEADLINE, |come| *come < 2).unwrap();
        if waited.1.timed_out() {
            return Err(Refusal::rejected("nobody else has come"));
        }
        (self.destination)(offer)
    }

    fn received(&self, _: octopii_transfer::ReceivedChunk) {}
}

/// Two nodes send different files with the same name at the same time. Readers must never see a
/// mixture, or a part of a file.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_files_with_one_name_never_mix() {
    for case in ["inbox", "numbered", "replacing"] {
        let (senders, b) = ([Node::new(1), Node::new(3)], Node::new(2));
        let (dir, inbox) = (b.inbox(), InboxPolicy::new(b.inbox()));
        let destination = move |offer: &Offer| match case {
            "inbox" => inbox.accept(offer),
            _ => Ok(Destination::File {
                dir: dir.clone(),
                name: "same.bin".into(),
                existing: if case == "replacing" { Existing::Replace } else { Existing::KeepBoth },
            }),
        };
        let (come, changed) = (Mutex::new(0), Condvar::new());
        b.transfer.receive("file", Meeting { destination: Box::new(destination), come, changed });
        let contents = Arc::new([content(CHECKPOINT + 1), content(CHECKPOINT + 5000)]);
        let sending: Vec<_> = senders
            .into_iter()
            .zip(contents.iter())
            .map(|(node, content)| {
                let (source, to) = (ChunkSource::File(node.source("same.bin", content)), b.addr());
                tokio::spawn(async move {
                    let receipt = node.transfer.send(to, &source, plan_for("file")).await.unwrap();
                    // The node owns the directory with the source.
                    drop(node);
                    receipt
                })
            })
            .collect();
        let place = b.inbox().join("same.bin");
        while !sending.iter().all(tokio::task::JoinHandle::is_finished) {
            if place.exists() {
                let seen = read(&place);
                assert!(contents.contains(&seen), "{case}: {} bytes of neither", seen.len());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for sent in sending {
            sent.await.unwrap();
        }
        let mut there = names(&b.inbox());
        there.sort();
        if case == "replacing" {
            assert_eq!(there, ["same.bin"]);
            assert!(contents.contains(&read(&place)));
        } else {
            assert_eq!(there, ["same (1).bin", "same.bin"], "{case}");
            let (one, other) = (read(&place), read(&b.inbox().join("same (1).bin")));
            assert!(contents.contains(&one) && contents.contains(&other) && one != other, "{case}");
        }
    }
}

/// The receiver neither follows nor replaces a link that is already in the inbox.
#[simulated]
async fn existing_link_is_not_followed() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let victim = b.source("victim", b"precious");
    octopii_vfs::internal::create_dir_all_durable(&octopii_vfs::RealVfs, &b.inbox()).unwrap();
    std::os::unix::fs::symlink(&victim, b.inbox().join("f")).unwrap();
    let options = plan_for("file").with(|it| it.set_name(Some("f".into())));
    a.transfer.send(b.addr(), &ChunkSource::Memory("new".into()), options).await.unwrap();
    assert_eq!(read(&victim), b"precious");
    assert_eq!(read(&b.inbox().join("f (1)")), b"new");
}

#[simulated]
async fn inbox_limits_the_size() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).max_size(10));
    let send = |len| {
        let source = ChunkSource::Memory(content(len).into());
        let (a, addr) = (&a, b.addr());
        async move { a.transfer.send(addr, &source, plan_for("file")).await }
    };
    let error = send(11).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::TooLarge),
        "{error}"
    );
    let receipt = send(10).await.unwrap();
    assert_eq!(
        names(&b.inbox()),
        [format!("chunk-{}", receipt.id)],
        "memory has no name of its own"
    );
}
