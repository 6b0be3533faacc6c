//! Watches of etcd, on one stream like those of its own client.

use bytes::{Buf, BytesMut};
use octopii_bench::Outcome;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinSet;

use super::{Etcd, bytes_field, frame};
use crate::workload::store::load::Watched;

impl Watched for Etcd {
    async fn watch(
        &self,
        keys: Vec<String>,
        events: UnboundedSender<()>,
    ) -> Outcome<JoinSet<Outcome<()>>> {
        let (response, mut stream) =
            self.open("https://127.0.0.1/etcdserverpb.Watch/Watch").await?;
        // The key is the first field of `create_request`, which is the first field of the message.
        let requests =
            keys.iter().flat_map(|key| frame(&bytes_field(1, &bytes_field(1, key.as_bytes()))));
        stream.send_data(requests.collect(), false)?;
        let mut responses =
            Responses { body: response.await?.into_body(), unread: BytesMut::new() };
        // etcd confirms each watch. Every later response is an event.
        for _ in keys {
            responses.skip_one().await?;
        }
        let mut readers = JoinSet::new();
        readers.spawn(async move {
            let _open = stream;
            loop {
                responses.skip_one().await?;
                events.send(())?;
            }
        });
        Ok(readers)
    }
}

struct Responses {
    body: h2::RecvStream,
    unread: BytesMut,
}

impl Responses {
    async fn skip_one(&mut self) -> Outcome<()> {
        loop {
            let len = self.unread.get(1..5).map(|mut len| 5 + len.get_u32() as usize);
            if let Some(len) = len.filter(|len| *len <= self.unread.len()) {
                self.unread.advance(len);
                return Ok(());
            }
            let data = self.body.data().await.ok_or("etcd has ended a stream of watches")??;
            self.body.flow_control().release_capacity(data.len())?;
            self.unread.extend_from_slice(&data);
        }
    }
}
