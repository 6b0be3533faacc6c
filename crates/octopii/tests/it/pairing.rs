//! Tests of two machines that a ticket connects.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use octopii::transfer::{
    InboxPolicy, Pairing, PairingError, PairingOptions, Ticket, TicketUse, TreeInbox,
};
use octopii::{ChunkSource, OctopiiRuntime, Peer, TransferError, testing};
use octopii_testkit::eventually;
use tempfile::{TempDir, tempdir};

/// Directories of the two users, with a file and a directory to send.
struct Users {
    home: TempDir,
    runtime: OctopiiRuntime,
}

impl Users {
    fn new() -> Self {
        let home = tempdir().unwrap();
        std::fs::write(home.path().join("file"), vec![7; 1_200_000]).unwrap();
        std::fs::create_dir_all(home.path().join("photos/2026")).unwrap();
        std::fs::write(home.path().join("photos/2026/a.jpg"), b"a photo").unwrap();
        Self { home, runtime: OctopiiRuntime::new(2) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn options(&self, user: &str) -> PairingOptions {
        PairingOptions {
            bind: Some(([127, 0, 0, 1], 0).into()),
            state_dir: Some(self.path(user)),
            ..PairingOptions::default()
        }
    }

    async fn issue(&self, permits: TicketUse) -> Pairing {
        Pairing::issue(&self.runtime, permits, self.options("issuer")).await.unwrap()
    }

    async fn join(&self, user: &str, ticket: &Ticket) -> Result<Pairing, PairingError> {
        Pairing::join(&self.runtime, ticket, self.options(user)).await
    }

    /// Sends a file, a directory and a path that does not exist.
    async fn send(&self, pairing: &Pairing) -> Vec<Result<(), TransferError>> {
        let paths = ["file", "photos", "missing"].map(|name| self.path(name));
        let send = async |peer: Peer, path: &PathBuf| peer.transfer(path).await.map(drop);
        pairing.send(&paths, send).await.unwrap()
    }

    async fn receive(&self, pairing: &Pairing, into: &Path) -> Result<u32, PairingError> {
        pairing.accept(InboxPolicy::new(into), TreeInbox::new(into));
        pairing.receive().await
    }
}

#[test]
fn files_and_directories_travel_in_both_directions() {
    let users = Users::new();
    users.runtime.block_on(async {
        for (permits, into) in [(TicketUse::Receive, "to holder"), (TicketUse::Send, "to issuer")] {
            let issuer = users.issue(permits).await;
            // The other side has only the text.
            let ticket: Ticket = issuer.ticket().expose().parse().unwrap();
            assert_eq!(ticket.permits(), permits);
            let holder = users.join("holder", &ticket).await.unwrap();
            let (sender, receiver) =
                if permits == TicketUse::Receive { (&issuer, &holder) } else { (&holder, &issuer) };
            let into = users.path(into);
            let (sent, received) = tokio::join!(users.send(sender), users.receive(receiver, &into));
            assert!(
                matches!(sent[..], [Ok(()), Ok(()), Err(TransferError::Source(_))]),
                "{sent:?}"
            );
            assert_eq!(received.unwrap(), 1);
            assert_eq!(std::fs::read(into.join("file")).unwrap(), vec![7; 1_200_000]);
            assert_eq!(std::fs::read(into.join("photos/2026/a.jpg")).unwrap(), b"a photo");
            tokio::join!(issuer.close(), holder.close());
        }
    });
}

/// The holder's process is killed, and the same command runs again. Another user cannot use the
/// ticket.
#[test]
fn a_ticket_works_again_for_its_first_holder_only() {
    let users = Users::new();
    users.runtime.block_on(async {
        let issuer = users.issue(TicketUse::Receive).await;
        let ticket = issuer.ticket().clone();
        let first = users.join("holder", &ticket).await.unwrap();
        let refused = users.join("another", &ticket).await.unwrap_err();
        assert!(matches!(refused, PairingError::Used), "{refused}");
        let into = users.path("in");
        let began = AtomicU32::new(0);
        let files = [ChunkSource::File(users.path("file"))];
        let sending = issuer.send(&files, async |peer: Peer, file: &ChunkSource| {
            if began.fetch_add(1, Ordering::Relaxed) == 0 {
                // The transfer to the first process gets stuck.
                return std::future::pending().await;
            }
            peer.send_chunk_verified(file).await
        });
        let receiving = async {
            let replaced = users.receive(&first, &into);
            let again = async {
                eventually("the first transfer", async || began.load(Ordering::Relaxed) > 0).await;
                let second = users.join("holder", &ticket).await.unwrap();
                users.receive(&second, &into).await.unwrap();
                second.close().await;
            };
            let (replaced, ()) = tokio::join!(replaced, again);
            // A process that still runs is told, and does not take the ticket back.
            let replaced = replaced.unwrap_err();
            assert!(matches!(replaced, PairingError::Replaced), "{replaced}");
        };
        let (sent, ()) = tokio::join!(sending, receiving);
        assert!(matches!(sent.unwrap()[..], [Ok(_)]));
        assert!(into.join("file").exists());
    });
}

#[test]
fn the_machine_after_an_interrupted_one_gets_every_item() {
    interrupt_and_continue_as("second");
}

#[test]
fn the_clone_of_an_interrupted_machine_gets_every_item() {
    interrupt_and_continue_as("first");
}

fn interrupt_and_continue_as(user: &str) {
    let users = Users::new();
    users.runtime.block_on(async {
        let reusable = PairingOptions { reusable: true, ..users.options("issuer") };
        let issuer = Pairing::issue(&users.runtime, TicketUse::Receive, reusable).await.unwrap();
        let first = users.join("first", issuer.ticket()).await.unwrap();
        let second = users.join(user, issuer.ticket()).await.unwrap();
        let (abandoned, into) = (users.path("abandoned"), users.path("in"));
        let leave = tokio::sync::Notify::new();
        let calls = AtomicU32::new(0);

        let paths = ["file", "photos"].map(|name| users.path(name));
        let sending = issuer.send(&paths, async |peer: Peer, path: &PathBuf| {
            if calls.fetch_add(1, Ordering::Relaxed) == 1 {
                leave.notify_one();
                return std::future::pending().await;
            }
            peer.transfer(path).await
        });
        let receiving = async {
            tokio::select! {
                () = leave.notified() => {}
                ended = users.receive(&first, &abandoned) => panic!("{ended:?}"),
            }
            first.close().await;
            users.receive(&second, &into).await
        };
        let (sent, received) = tokio::join!(sending, receiving);

        assert!(matches!(sent.unwrap()[..], [Ok(_), Ok(_)]));
        assert_eq!(received.unwrap(), 0);
        assert!(into.join("file").exists() && into.join("photos/2026/a.jpg").exists());
    });
}

#[test]
fn a_process_that_reconnects_gets_only_the_unfinished_items() {
    let users = Users::new();
    users.runtime.block_on(async {
        let reusable = PairingOptions { reusable: true, ..users.options("issuer") };
        let issuer = Pairing::issue(&users.runtime, TicketUse::Receive, reusable).await.unwrap();
        let holder = users.join("holder", issuer.ticket()).await.unwrap();
        let calls = AtomicU32::new(0);

        let sending = issuer.send(&[(), ()], async |peer: Peer, (): &()| {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            if call == 1 {
                peer.disconnect();
                return Err("lost");
            }
            Ok(call)
        });
        let (sent, received) = tokio::join!(sending, holder.receive());

        assert_eq!(sent.unwrap(), [Ok(0), Ok(2)]);
        assert_eq!(received.unwrap(), 0);
    });
}

#[test]
fn refused_tickets_have_their_own_errors() {
    let users = Users::new();
    users.runtime.block_on(async {
        let at_own_port =
            PairingOptions { bind: Some(crate::free_address()), ..users.options("issuer") };
        let issuer = Pairing::issue(&users.runtime, TicketUse::Receive, at_own_port).await.unwrap();
        let (ticket, port) = (issuer.ticket().clone(), issuer.node().local_addr().port());

        // Expired, although the issuer still runs.
        let brief = PairingOptions { lifetime: Duration::ZERO, ..users.options("issuer") };
        let expired = Pairing::issue(&users.runtime, TicketUse::Receive, brief).await.unwrap();
        let error = users.join("holder", expired.ticket()).await.unwrap_err();
        assert!(matches!(error, PairingError::Expired), "{error}");
        let error = expired.receive().await.unwrap_err();
        assert!(matches!(error, PairingError::Unused), "{error}");

        // A process with another ticket answers at the address.
        issuer.close().await;
        let at = PairingOptions {
            bind: Some(SocketAddr::from(([127, 0, 0, 1], port))),
            ..users.options("stranger")
        };
        let stranger = Pairing::issue(&users.runtime, TicketUse::Receive, at).await.unwrap();
        let error = users.join("holder", &ticket).await.unwrap_err();
        assert!(matches!(error, PairingError::Stranger(_)), "{error}");
        assert!(stranger.node().connections().is_empty());
        // The stranger did not receive the secret, so its own ticket is still unused.
        users.join("another", stranger.ticket()).await.unwrap();
        stranger.close().await;
    });
}

/// Each side refuses files unless it receives with this ticket.
#[test]
fn a_side_that_only_sends_receives_nothing() {
    let users = Users::new();
    users.runtime.block_on(async {
        let issuer = users.issue(TicketUse::Receive).await;
        let holder = users.join("holder", issuer.ticket()).await.unwrap();
        let peer = holder.node().peer(issuer.node().local_addr());
        let error =
            peer.send_chunk_verified(&ChunkSource::File(users.path("file"))).await.unwrap_err();
        assert!(error.to_string().contains("only for downloading"), "{error}");
        let error = peer.transfer(users.path("photos")).await.unwrap_err();
        assert!(error.to_string().contains("only for downloading"), "{error}");
        // Nobody can connect to the holder, not even another holder of a reusable ticket.
        let reusable = PairingOptions { reusable: true, ..users.options("issuer") };
        let issuer = Pairing::issue(&users.runtime, TicketUse::Receive, reusable).await.unwrap();
        let a = users.join("holder", issuer.ticket()).await.unwrap();
        let b = users.join("another", issuer.ticket()).await.unwrap();
        let at = SocketAddr::from(([127, 0, 0, 1], a.node().local_addr().port()));
        b.node().connect(at).await.unwrap_err();
    });
}

#[test]
fn an_item_is_not_repeated_when_the_link_returns_to_udp() {
    let users = Users::new();
    users.runtime.block_on(Box::pin(async {
        let mut options = users.options("issuer");
        options.endpoint.tcp = true;
        let issuer = Pairing::issue(&users.runtime, TicketUse::Send, options).await.unwrap();
        let holder = users.join("holder", issuer.ticket()).await.unwrap();
        testing::partition([issuer.node()], [holder.node()]);
        let has_tcp = || holder.node().connections().iter().any(|it| it.over_tcp);
        let sending = holder.send(&[()], async |_: Peer, (): &()| {
            assert!(has_tcp(), "the item has begun again");
            testing::heal([issuer.node(), holder.node()]);
            eventually("the return to UDP", async || !has_tcp()).await;
            // The sender gets time to notice the closed connection.
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok::<_, ()>(())
        });
        let both = async { tokio::join!(sending, issuer.receive()) };
        let (sent, received) =
            tokio::time::timeout(Duration::from_secs(60), Box::pin(both)).await.unwrap();
        assert_eq!((sent.unwrap(), received.unwrap()), (vec![Ok(())], 0));
    }));
}

#[test]
fn crowd_beyond_the_limit_of_joins_is_served_in_turn() {
    let users = Users::new();
    users.runtime.block_on(async {
        for (reusable, served) in [(true, 32), (false, 1)] {
            let options = PairingOptions { reusable, ..users.options("issuer") };
            let issuer = Pairing::issue(&users.runtime, TicketUse::Receive, options).await.unwrap();

            let join = async |n: u32| users.join(&format!("holder {n}"), issuer.ticket()).await;
            let joined = futures_util::future::join_all((0..32).map(join)).await;
            assert_eq!(joined.iter().flatten().count(), served);
            for error in joined.iter().filter_map(|it| it.as_ref().err()) {
                assert!(matches!(error, PairingError::Used), "{error}");
            }
        }
    });
}
