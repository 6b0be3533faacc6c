//! Requests and messages that take longer to arrive than the default time limit of 10 s.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii_rpc::{
    Client, Code, Context, Messenger, MessengerOptions, Server, ServerOptions, Status,
};
use octopii_testkit::{loopback, simulated};
use octopii_transport::internal::total_limit;
use octopii_transport::{Endpoint, StreamKind};
use tokio::time::{Instant, sleep};

use crate::{pair, serve};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a client and a server, with 64 kbit/s from the first to the second.
fn slow_pair() -> (Endpoint, Endpoint) {
    let (client, server) = pair();
    let link = loopback::Link { rate: 8_000, queue: 10 * MINUTE, ..loopback::Link::default() };
    loopback::set_link(client.local_addr(), link);
    (client, server)
}

fn serve_empty_answers(endpoint: &Endpoint, options: ServerOptions) -> Server {
    serve(endpoint, options, |router| {
        router.register_raw("take", |_: Context, _: Bytes| async { Ok(Bytes::new()) });
    })
}

/// Makes five calls at once, whose requests together take 25 s.
async fn call_slowly(options: ServerOptions) -> Vec<Result<Bytes, Status>> {
    let (from, to) = slow_pair();
    let _server = serve_empty_answers(&to, options);
    let client = Client::new(&from, StreamKind::Rpc);
    let request = Bytes::from(vec![7; 40_000]);
    let call = |_| client.call_raw(to.local_addr(), "take", request.clone(), MINUTE);
    join_all((0..5).map(call)).await
}

#[simulated]
async fn request_that_keeps_arriving_has_the_deadline_of_its_caller() {
    let begun = Instant::now();
    for outcome in call_slowly(ServerOptions::default()).await {
        outcome.unwrap();
    }
    assert!(begun.elapsed() > Duration::from_secs(20), "the link is too fast for this test");
}

#[simulated]
async fn explicit_request_timeout_limits_the_total_time() {
    for request_timeout in [Duration::from_secs(9), total_limit(Duration::from_secs(10))] {
        let options = ServerOptions { request_timeout, ..ServerOptions::default() };
        // The first body has half of the link, and arrives in time.
        for outcome in call_slowly(options).await.into_iter().skip(1) {
            assert!(outcome.unwrap_err().message.contains("timed out receiving"));
        }
    }
}

#[simulated]
async fn trickling_caller_holds_its_memory_for_one_period() {
    let (from, to) = pair();
    let _server = serve_empty_answers(&to, ServerOptions::default());
    let connection = from.connect(to.local_addr()).await.unwrap();
    let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
    let begun = Instant::now();
    send.write_all(&(16_u32 << 20).to_le_bytes()).await.unwrap();
    let trickling = async {
        // This is more than the least progress, but less than 1 % in 10 s.
        while send.write_all(&[0; 10_000]).await.is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    };

    let ((), answer) = tokio::join!(trickling, recv.read_frame(1000));
    assert_eq!(answer.unwrap().unwrap()[0], Code::DeadlineExceeded as u8);
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
}

#[simulated]
async fn trickle_to_one_request_does_not_keep_many_others() {
    let (from, to) = pair();
    let _server = serve_empty_answers(&to, ServerOptions::default());
    let connection = from.connect(to.local_addr()).await.unwrap();
    let announce = async |_| {
        let (mut send, recv) = connection.open(StreamKind::Rpc).await.unwrap();
        send.write_all(&100_000_u32.to_le_bytes()).await.unwrap();
        (send, recv)
    };
    let mut requests = join_all((0..100).map(announce)).await;
    let (mut trickled, _recv) = requests.pop().unwrap();
    let trickling = async {
        while trickled.write_all(&[0; 200]).await.is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    };

    let begun = Instant::now();
    tokio::select! {
        () = trickling => panic!("the request that progresses has ended first"),
        answer = requests[0].1.read_frame(1000) => {
            assert_eq!(answer.unwrap().unwrap()[0], Code::DeadlineExceeded as u8);
        }
    }
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
}

#[simulated]
async fn message_that_keeps_arriving_is_delivered() {
    let (from, to) = slow_pair();
    let sender = Messenger::start(&from, MessengerOptions::default()).unwrap();
    let receiver = Messenger::start(&to, MessengerOptions::default()).unwrap();
    let payload = Bytes::from(vec![7; 200_000]);
    let receiving = tokio::spawn(async move { receiver.recv().await.payload });
    sender.send(to.local_addr(), payload.clone(), MINUTE).await.unwrap();
    assert!(receiving.await.unwrap() == payload);
}
