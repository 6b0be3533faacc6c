//! Senders and receivers in separate processes.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use octopii_bench::Outcome;
use octopii_transfer::{ChunkSource, InboxPolicy, Transfer, TransferOptions, TransferPlan};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, Identity};
use octopii_wal::vfs::RealVfs;

use crate::memory;

/// Returns the path of the `octopii` command, beside this program.
pub(crate) fn octopii_command() -> Outcome<PathBuf> {
    let path = std::env::current_exe()?.with_file_name("octopii");
    if path.exists() {
        Ok(path)
    } else {
        Err("build the command first: cargo build --release".into())
    }
}

/// Arguments that make this process a sender or a receiver.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Role {
    /// Certificate and key of this node
    #[arg(long, hide = true)]
    identity: Option<PathBuf>,
    /// Address of this node
    #[arg(long, hide = true, default_value = "127.0.0.1:0")]
    bind: SocketAddr,
    /// Receive into this directory until the standard input ends
    #[arg(long, hide = true)]
    receive_in: Option<PathBuf>,
    /// Send this file to the addresses in `--peers`
    #[arg(long, hide = true)]
    send_file: Option<PathBuf>,
    #[arg(long, hide = true)]
    peers: Vec<SocketAddr>,
}

impl Role {
    /// Runs as a sender or receiver if the arguments request it. Returns whether they did.
    pub(crate) fn run(&self) -> Outcome<bool> {
        let Some(identity) = &self.identity else { return Ok(false) };
        let identity = Identity::from_pem(&std::fs::read_to_string(identity)?)?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.block_on(async {
            let executor = Executor::new(tokio::runtime::Handle::current());
            let options = EndpointOptions { bind: self.bind, ..EndpointOptions::default() };
            let endpoint = Endpoint::bind(&executor, &identity, options)?;
            let transfer =
                Transfer::start(&endpoint, RealVfs::shared(), TransferOptions::default())?;
            match (&self.receive_in, &self.send_file) {
                (Some(dir), _) => receive(&transfer, dir).await,
                (None, Some(file)) => self.send(&endpoint, &transfer, file).await,
                (None, None) => Err("neither a sender nor a receiver".into()),
            }
        })?;
        Ok(true)
    }

    async fn send(&self, endpoint: &Endpoint, transfer: &Transfer, file: &Path) -> Outcome<()> {
        let called = Instant::now();
        for &peer in &self.peers {
            endpoint.connect(peer).await?;
        }
        let begun = Instant::now();
        let first = Arc::new(OnceLock::new());
        let seen = Arc::clone(&first);
        let progress: octopii_transfer::ProgressFn = Arc::new(move |progress| {
            if progress.sent > 0 {
                seen.get_or_init(Instant::now);
            }
        });
        let mut plan = TransferPlan::push();
        plan.set_purpose("bench".to_owned()).on_progress(progress);
        let source = ChunkSource::File(file.to_owned());
        let results = transfer.distribute_chunk(source, self.peers.clone(), plan).await;
        let seconds = begun.elapsed().as_secs_f64();
        let mut uploaded = 0;
        for (&peer, result) in self.peers.iter().zip(results) {
            if let Some(error) = result.error {
                return Err(format!("{peer}: {error}").into());
            }
            uploaded += endpoint.connect(peer).await?.stats().bytes_sent;
        }
        let first = first.get().ok_or("nothing was sent")?.duration_since(called).as_secs_f64();
        println!("{seconds} {uploaded} {first} {}", memory::peak_kib("self")?);
        Ok(())
    }
}

/// Results that a sending process prints.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) seconds: f64,
    /// Sent UDP payload in bytes.
    pub(crate) uploaded: f64,
    /// Seconds from before connecting until the first content was handed to the network.
    pub(crate) first_byte: f64,
    /// Peak resident memory in KiB.
    pub(crate) peak_kib: u64,
}

impl Sent {
    pub(crate) fn parse(output: Output) -> Outcome<Self> {
        let told = String::from_utf8(output.stdout)?;
        let fields: Vec<&str> = told.split_whitespace().collect();
        let [seconds, uploaded, first_byte, peak_kib] = fields[..] else {
            return Err(
                format!("sending failed: {}", String::from_utf8_lossy(&output.stderr)).into()
            );
        };
        Ok(Self {
            seconds: seconds.parse()?,
            uploaded: uploaded.parse()?,
            first_byte: first_byte.parse()?,
            peak_kib: peak_kib.parse()?,
        })
    }
}

async fn receive(transfer: &Transfer, dir: &Path) -> Outcome<()> {
    let dir = dir.to_owned();
    transfer.receive(
        "bench",
        InboxPolicy::new(dir).on_received(|chunk| {
            if let octopii_transfer::Location::File(path) = chunk.location {
                // A file that cannot be removed only takes disk space.
                let _ = std::fs::remove_file(path);
            }
        }),
    );
    println!("ready");
    std::io::stdout().flush()?;
    let closed = || std::io::stdin().read_line(&mut String::new());
    tokio::task::spawn_blocking(closed).await??;
    Ok(())
}

/// A receiving process. Dropping this value ends it.
pub(crate) struct Receiving(Child);

impl Receiving {
    /// Starts a process that receives into `dir`. `command` must start this program with an
    /// identity and an address.
    pub(crate) fn start(mut command: Command, dir: &Path) -> Outcome<Self> {
        command.arg("--receive-in").arg(dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let out = child.stdout.take();
        let receiving = Self(child);
        let mut line = String::new();
        BufReader::new(out.ok_or("no output")?).read_line(&mut line)?;
        if line.trim() != "ready" {
            return Err("a receiver did not start".into());
        }
        Ok(receiving)
    }

    /// Returns the peak resident memory of the process in KiB.
    pub(crate) fn peak_kib(&self) -> Outcome<u64> {
        memory::peak_kib(&self.0.id().to_string())
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // The process ends when its standard input is closed.
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// Two nodes on loopback. One process receives all files. A new process sends each file.
pub(crate) struct ProcessPair {
    receiver: Receiving,
    sender: PathBuf,
    address: SocketAddr,
}

impl ProcessPair {
    /// Starts the receiver. Its files go to `inbox` within `dir`; `dir` also holds the identities
    /// of both nodes.
    pub(crate) fn start(dir: &Path) -> Outcome<Self> {
        let authority = ClusterAuthority::generate()?;
        let [sender, receiver] = [dir.join("1.pem"), dir.join("2.pem")];
        for (path, id) in [&sender, &receiver].into_iter().zip(1..) {
            octopii::vfs::create_file_durable(
                &RealVfs,
                path,
                authority.issue(id)?.to_pem().as_bytes(),
            )?;
        }
        let address = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--identity").arg(&receiver).arg("--bind").arg(address.to_string());
        let receiver = Receiving::start(command, &dir.join("inbox"))?;
        Ok(Self { receiver, sender, address })
    }

    /// Sends a file. The file is durable at the receiver when this function returns.
    pub(crate) fn send(&self, file: &Path) -> Outcome<Sent> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--identity").arg(&self.sender).arg("--send-file").arg(file);
        command.arg("--peers").arg(self.address.to_string());
        Sent::parse(command.output()?)
    }

    /// Returns the peak resident memory of the receiver in KiB.
    pub(crate) fn receiver_peak_kib(&self) -> Outcome<u64> {
        self.receiver.peak_kib()
    }
}
