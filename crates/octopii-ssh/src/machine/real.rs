//! The machine that this process runs on.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use octopii_files::internal::{FileNodeBuilder, FileNodeOptions};
use octopii_transport::Executor;
use tokio::runtime::Handle;

use super::login::{LoginOptions, LoginProgram};
use super::resources::Resources;
use super::ssh::SshCommand;
use super::{Machine, Superseded, process_names};

/// Returns the machine that this process runs on.
pub fn this_machine() -> Arc<dyn Machine> {
    Arc::new(RealMachine)
}

struct RealMachine;

impl Machine for RealMachine {
    fn login_program(&self, options: LoginOptions) -> Arc<dyn LoginProgram> {
        Arc::new(SshCommand::new(options))
    }

    fn executor(&self) -> Executor {
        Executor::new(Handle::current())
    }

    fn node_builder(&self, options: FileNodeOptions) -> io::Result<FileNodeBuilder> {
        Ok(FileNodeBuilder::new(options))
    }

    fn can_bind(&self, addr: SocketAddr) -> bool {
        UdpSocket::bind(addr).is_ok()
    }

    fn free_resources(&self, wanted_files: u64) -> Resources {
        Resources::free(wanted_files)
    }

    fn ssh_connection(&self) -> Option<String> {
        std::env::var("SSH_CONNECTION").ok()
    }

    fn take_name(&self, name: &str, rank: u64) -> BoxFuture<'_, io::Result<Option<Superseded>>> {
        Box::pin(process_names::take(name.to_owned(), rank))
    }
}
