//! Items for the command and its parts. They can change with every version.

pub use crate::delegation::{Delegation, LoginBroker};
pub use crate::error::{Error, ErrorKind};
pub use crate::event::{Event, EventCallback, Route};
pub use crate::login::SessionPlan;
pub use crate::login::bootstrap::{LOGIN_HOME, LaunchMethod};
pub use crate::login::completion::complete_path;
pub use crate::login::history::REBOOT_TIME;
pub use crate::login::silence::LoginTimeout;
pub use crate::machine::askpass::helper::answer_if_askpass;
pub use crate::machine::login::{
    LoginCommand, LoginExit, LoginOptions, LoginProcess, LoginProgram, LoginStreams, Question,
    SshHostConfig,
};
pub use crate::machine::processes::{ProcessStat, ProcessTree};
pub use crate::machine::real::this_machine;
pub use crate::machine::ssh::TICKET_VARIABLE;
pub use crate::machine::{Machine, Superseded};
pub use crate::node::TemporaryNode;
pub use crate::paths::address::HostPath;
pub use crate::peer_name::PeerName;
pub use crate::private_dir::private_dir;
pub use crate::protocol::channel::{BoxedReader, BoxedWriter};
pub use crate::protocol::message::{
    LONGEST_OUTAGE, OWN_LINE, REMOTE_OUTPUT, ReceivePermissions, SILENCE, Task, WARNING,
};
pub use crate::protocol::permits::{Permit, Permits, PortableExclude};
pub use crate::protocol::streams::{read_value, write_value};
pub use crate::protocol::transport::{Transport, parse_data_port};
pub use crate::session::remote_host::RemoteHost;
pub use crate::session::{STOPPED_AT_START, Session, start_alone};
pub use crate::signals::inherited::command_with_inherited_signals;
pub use crate::signals::watchdog::{BlockingOutput, MustFinish, enforce_signals};
pub use crate::signals::{ListenError, StopSignal, Stopped, listen, prepare_signals};
pub use crate::upload::binary::{FileDigest, measure};

pub mod paths {
    //! Checks of the paths that a user has typed.

    pub use crate::paths::advice::{ADVICE, and_more, warn_of_followed_links};
    pub use crate::paths::foreign_links::{ForeignLink, LinkPolicy, MAX_LINKS, replaced};
    pub use crate::paths::mistakes::SuspectPattern;
    pub use crate::paths::shell::{WILDCARDS, expand_home, quoted};
}

pub mod remote {
    //! The side on the host.

    pub use crate::remote::{
        AfterSwitch, JobHandler, RemoteRequest, RemoteSide, confirm_version, remove_upload, serve,
        verify_upload,
    };
}
