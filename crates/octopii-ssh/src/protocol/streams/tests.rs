use tokio::task::JoinHandle;

use super::*;

const PATIENCE: Duration = Duration::from_secs(60);

/// The command's end of a connection. `raw` is the other end.
struct CommandEnd {
    job: DuplexStream,
    accepted: mpsc::Receiver<DuplexStream>,
    carrying: JoinHandle<io::Result<()>>,
}

fn channel(stream: DuplexStream) -> SshChannel {
    let (reader, writer) = tokio::io::split(stream);
    SshChannel::new(reader, writer)
}

fn command_end() -> (CommandEnd, DuplexStream) {
    let (own, raw) = tokio::io::duplex(4096);
    let (streams, job) = StreamMultiplexer::new();
    let (acceptor, accepted) = StreamAcceptor::new(8);
    let carrying = tokio::spawn(streams.carry(channel(own), PATIENCE, Some(acceptor)));
    (CommandEnd { job, accepted, carrying }, raw)
}

fn frame(id: u32, action: StreamAction<'_>) -> Vec<u8> {
    let mut encoded = Vec::new();
    pipe::encode(FrameKind::Job, &frame::encode(id, action), &mut encoded).unwrap();
    encoded
}

#[tokio::test]
async fn an_unread_stream_holds_up_no_other_one_and_loses_nothing() {
    let (mut command, raw) = command_end();
    let (source, mut job) = StreamMultiplexer::new();
    tokio::spawn(source.clone().carry(channel(raw), PATIENCE, None));

    let content = Vec::from_iter(0..251_u8).repeat((3 * WINDOW).div_ceil(251));
    let output = content.clone();
    let printing = tokio::spawn(async move { job.write_all(&output).await });
    let mut stream = source.open();
    let data = content.clone();
    tokio::spawn(async move { stream.write_all(&data).await });

    let mut received = Vec::new();
    let mut accepted = command.accepted.recv().await.unwrap();
    timeout(PATIENCE, accepted.read_to_end(&mut received)).await.unwrap().unwrap();
    assert!(received == content && !printing.is_finished());

    received.clear();
    timeout(PATIENCE, command.job.read_to_end(&mut received)).await.unwrap().unwrap();
    assert!(received == content);
}

#[tokio::test]
async fn the_end_of_the_connection_ends_streams_behind_their_last_bytes() {
    let (mut command, mut raw) = command_end();
    raw.write_all(&frame(JOB, StreamAction::Data(b"last"))).await.unwrap();
    drop(raw);

    let mut received = Vec::new();
    timeout(PATIENCE, command.job.read_to_end(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, b"last");
}

#[tokio::test]
async fn a_source_host_cannot_fill_the_memory() {
    for frames in [
        frame(JOB, StreamAction::Data(&[0; PIECE])).repeat(2 * WINDOW / PIECE),
        frame(JOB, StreamAction::Data(&[0])).repeat(4 * WINDOW / PIECE_COST),
        (1..20).flat_map(|id| frame(id, StreamAction::Open)).collect(),
        (1..20)
            .flat_map(|id| [frame(id, StreamAction::Open), frame(id, StreamAction::Close)].concat())
            .collect(),
        frame(JOB, StreamAction::Open),
        frame(JOB, StreamAction::Credit(1)),
    ] {
        let (command, mut raw) = command_end();
        let _writing = tokio::spawn(async move { (raw.write_all(&frames).await, raw) });
        let error = timeout(PATIENCE, command.carrying).await.unwrap().unwrap().unwrap_err();
        assert!(error.to_string().contains("unexpected"), "{error}");
    }
}
