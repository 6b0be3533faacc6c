//! Items for `octopii-rsync` and `octopii-cli`. They can change with every version.

pub use crate::address::HostPath;
pub use crate::binary::{Measured, measure};
pub use crate::bootstrap::{LOGIN_HOME, Launch};
pub use crate::completion::complete_path;
pub use crate::delegation::{Broker, Delegation};
pub use crate::error::{Error, ErrorKind};
pub use crate::event::{Event, Events, Route};
pub use crate::login::Hosts;
pub use crate::message::{
    Consent, CopiedLinks, LONGEST_OUTAGE, REMOTE_OUTPUT, SILENCE, Task, WARNING,
};
pub use crate::node::{TemporaryNode, private_dir};
pub use crate::permits::{Permit, Permits, PortableExclude};
pub use crate::process::TICKET_VARIABLE;
pub use crate::remote_host::RemoteHost;
pub use crate::session::{STOPPED_AT_START, Session, start_alone};
pub use crate::signals::{ListenError, Stop, Stopped, listen};
pub use crate::streams::{read_value, write_value};
pub use crate::transport::{Transport, parse_data_port};

pub mod paths {
    //! Checks of the paths that a user has typed.

    pub use crate::paths::advice::{
        ADVICE, and_more, warn_of_followed_links, warn_of_foreign_links,
    };
    pub use crate::paths::foreign_links::{
        ForeignLink, MAX_LINKS, Obstacle, replaced, resolve, status_without_links,
    };
    pub use crate::paths::shell::{WILDCARDS, expand_home, quoted};
}

pub mod remote {
    //! The side on the host.

    pub use crate::remote::{AfterSwitch, Jobs, probe, remove_upload, serve};
}
