//! Leases and locks of etcd. The caller chooses the id of a lease, so no response needs decoding.

use std::time::Duration;

use octopii_bench::Outcome;

use super::{Etcd, bytes_field, frame};

impl Etcd {
    pub(in super::super) async fn grant(&self, id: u64, ttl: Duration) -> Outcome<()> {
        let message = [number_field(1, ttl.as_secs()), number_field(2, id)].concat();
        self.send("https://127.0.0.1/etcdserverpb.Lease/LeaseGrant", &message).await
    }

    pub(in super::super) async fn revoke(&self, id: u64) -> Outcome<()> {
        self.send("https://127.0.0.1/etcdserverpb.Lease/LeaseRevoke", &number_field(1, id)).await
    }

    /// Renews leases on one stream, like the client of etcd. Returns only after an error.
    pub(in super::super) async fn keep_alive(&self, ids: &[u64], period: Duration) -> Outcome<()> {
        let (response, mut stream) =
            self.open("https://127.0.0.1/etcdserverpb.Lease/LeaseKeepAlive").await?;
        let renewing = async {
            loop {
                ids.iter()
                    .try_for_each(|id| stream.send_data(frame(&number_field(1, *id)), false))?;
                tokio::time::sleep(period).await;
            }
        };
        tokio::select! {
            failed = renewing => failed,
            ended = Self::finish(response) => ended.and(Err("etcd has ended a stream of renewals".into())),
        }
    }

    pub(in super::super) async fn lock_and_unlock(&self, name: &str, lease: u64) -> Outcome<()> {
        let message = [bytes_field(1, name.as_bytes()), number_field(2, lease)].concat();
        self.send("https://127.0.0.1/v3lockpb.Lock/Lock", &message).await?;
        self.call(
            "https://127.0.0.1/v3lockpb.Lock/Unlock",
            &[format!("{name}/{lease:x}").as_bytes()],
        )
        .await
    }
}

fn number_field(number: u8, mut value: u64) -> Vec<u8> {
    let mut field = vec![number << 3];
    while value >= 0x80 {
        field.push(value as u8 | 0x80);
        value >>= 7;
    }
    field.push(value as u8);
    field
}
