//! Two connected transfer services in this process.

use octopii_bench::Outcome;
use octopii_transfer::{Receipt, Source, Transfer, TransferOptions, TransferPlan};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
use octopii_wal::vfs::RealVfs;

/// A sender and a receiver. Dropping this value stops both.
pub(crate) struct Peers {
    pub(crate) sender: Transfer,
    pub(crate) receiver: Transfer,
    endpoints: [Endpoint; 2],
}

impl Peers {
    /// Starts both services on the current runtime. They are not connected yet.
    pub(crate) fn start(options: &TransferOptions) -> Outcome<Self> {
        let executor = Executor::new(tokio::runtime::Handle::current());
        let authority = ClusterAuthority::generate()?;
        let bind = |id| -> Outcome<_> {
            let endpoint =
                Endpoint::bind(&executor, &authority.issue(id)?, EndpointOptions::default())?;
            let transfer = Transfer::start(&endpoint, RealVfs::shared(), options.clone())?;
            Ok((endpoint, transfer))
        };
        let ((a, sender), (b, receiver)) = (bind(1)?, bind(2)?);
        Ok(Self { sender, receiver, endpoints: [a, b] })
    }

    pub(crate) async fn connect(&self) -> Outcome<()> {
        self.endpoints[0].connect(self.addr()).await?;
        Ok(())
    }

    /// Sends `source` with the purpose `bench`.
    pub(crate) async fn send(&self, source: Source, mut plan: TransferPlan) -> Outcome<Receipt> {
        plan.set_purpose("bench".to_owned());
        Ok(self.sender.execute(source, vec![self.addr()], plan).await.remove(0)?)
    }

    /// Returns the address of the receiver.
    pub(crate) fn addr(&self) -> std::net::SocketAddr {
        self.endpoints[1].local_addr()
    }
}
