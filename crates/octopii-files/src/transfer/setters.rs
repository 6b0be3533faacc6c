//! The methods that set one option of a [`Transfer`] or a [`Fetch`]. Each is a name for a change of
//! its plan.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transfer::{
    AckLevel, EntryOutcome, Exclude, Existing, Progress, Topology, TransferId, TransferPlan,
    encode_name,
};
use octopii_transport::NodeId;

use super::options::{All, One, Transfer};
use crate::fetch::request::Fetch;

/// Declares methods that take `self`, call methods of its plan, and return it.
macro_rules! setters {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty)?) => $($set:ident($value:expr)).+;)*) => {
        $($(#[$doc])*
        pub fn $name(mut self $(, $arg: $type)?) -> Self {
            self.plan$(.$set($value))+;
            self
        })*
    };
}

/// Declares the options that a push and a fetch share. A fetch ignores `only_directory`.
macro_rules! shared_setters {
    () => {
        /// Replaces all options, callbacks included. Later calls change this plan.
        pub fn plan(mut self, plan: TransferPlan) -> Self {
            self.plan = plan;
            self
        }

        /// Excludes files and directories that match these patterns, one per line, in the syntax of
        /// `.gitignore`. They are neither sent nor removed. Only for directories.
        pub fn exclude(self, patterns: impl AsRef<str>) -> Self {
            let mut exclude = self.plan.exclude().clone();
            exclude.add(patterns.as_ref());
            self.filter(exclude)
        }

        /// Adds an older copy at the receiver, such as `../yesterday`. Files that are identical in
        /// that copy become hard links to it; see [`TransferPlan::link_dest`]. Only for
        /// directories.
        pub fn link_dest(mut self, dir: impl AsRef<Path>) -> Self {
            let dirs = [self.plan.link_dest().as_slice(), &[dir.as_ref().to_owned()]].concat();
            self.plan.set_link_dest(dirs).set_only_directory(true);
            self
        }

        setters! {
            /// Time limit of the whole transfer. It includes the look-up of host names. Default:
            /// none, but a transfer fails after 30 s without activity of the peer.
            timeout(limit: Duration) => set_timeout(Some(limit));
            /// Maximum number of consecutive retries at each peer after an interruption. New
            /// content at the receiver resets the count. A fetch also dials a peer again that it
            /// has not reached yet. Default: 0.
            retries(retries: u32) => set_retries(retries);
            /// Transfers an interrupted file from its beginning. Default: resumes it.
            no_resume() => set_resume(false);
            /// Level of zstd compression, from 1 (fastest) to 19, or `None`. Level 3 compresses 100
            /// MB/s and more. Default: no compression.
            compress(level: impl Into<Option<i32>>) => set_compress(level.into());
            /// Compresses while the network or the rate limit is the bottleneck and the content
            /// shrinks. Slower networks get higher levels. Replaces [`compress`](Self::compress).
            compress_auto() => set_compress(Some(TransferPlan::COMPRESS_AUTO));
            /// Maximum rate in bytes per second, as sent. 0 is no limit, and the default.
            rate_limit(bytes_per_second: u64) => set_rate_limit(bytes_per_second.try_into().ok());
            /// Callback for the progress with each peer. It must return quickly, because it runs on
            /// Octopii's threads, or on the task that awaits a fetch.
            /// [`ProgressStream`](octopii_transfer::ProgressStream) creates one.
            on_progress(callback: impl Fn(Progress) + Send + Sync + 'static) => on_progress(Arc::new(callback));
            /// Also keeps all symbolic links, hard links, special files, numeric owners, set-id and
            /// sticky bits, extended attributes and ACLs, like `rsync -aHAX`. Metadata that the
            /// receiver cannot set causes [warnings](octopii_transfer::TreeReport::warnings). For a single
            /// file, both sides log them.
            ///
            /// In a push, owners, set-id bits, devices, symlinks that point outside the directory,
            /// and attributes other than `user.*` and ACLs need a
            /// [privileged](octopii_transfer::TreeInbox::privileged) receiver.
            ///
            /// In a fetch, the peer must [allow it](crate::internal::SharedPath::archive). The peer can then
            /// create set-id programs and symlinks to any path in the destination.
            archive() => set_archive(true);
            /// Gives existing files and directories the permissions of their source. Default: their
            /// group and other users gain none, except to execute a file that they can read.
            perms() => set_source_modes(true);
            /// Transfers a file even if a program keeps rewriting it, and warns about it. The copy
            /// contains the bytes as they were read. See
            /// [`TransferPlan::allow_changing`](octopii_transfer::TransferPlan::allow_changing).
            allow_changing() => set_allow_changing(true);
            /// Removes everything from the receiver's directory that the source does not have. The
            /// receiver removes files last, and keeps its version of omitted and failed entries.
            /// Only for directories.
            ///
            /// The receiver of a push must allow it. If the source is empty, the transfer removes
            /// nothing and fails, unless it has [`force`](Self::force).
            delete() => set_delete(true).set_only_directory(true);
            /// Lets [`delete`](Self::delete) remove everything if the source is empty. The mount
            /// point of a missing disk is empty too.
            force() => set_force(true);
            /// Maximum number of files, links and directories that [`delete`](Self::delete) removes
            /// at each receiver in one transfer. Default: no limit. Only for directories.
            ///
            /// If there are more, the receiver stores the new files and removes nothing, and the
            /// transfer fails.
            max_delete(entries: u64) => set_max_delete(Some(entries)).set_only_directory(true);
            /// Like [`exclude`](Self::exclude), but replaces all patterns. `exclude` can also
            /// contain a [list of paths](Exclude::select). A fetch takes about 60,000 of them, and
            /// fails if the peer lacks one. Only for directories.
            filter(exclude: Exclude) => set_exclude(exclude).set_only_directory(true);
            /// Compares files by their SHA-256 instead of their size and modification time. Only
            /// for directories.
            checksum() => set_checksum(true).set_only_directory(true);
            /// Reports the files that the transfer would store and remove now, but changes nothing.
            ///
            /// A push has this option only for directories. In the fetch of a single file, the peer
            /// computes the digest, and [`Fetched::resumed`](crate::internal::Fetched::resumed) is the size
            /// of the file if this node has it.
            dry_run() => set_dry_run(true).set_only_directory(true);
            /// Fails at the first entry that the sender cannot read. Only for directories.
            strict() => set_strict(true).set_only_directory(true);
        }
    };
}

impl<To> Transfer<To> {
    shared_setters!();

    setters! {
        /// Proposed name at the receiver. Default: the name of the file or directory.
        name(name: impl Into<String>) => set_name(Some(name.into()));
        /// Selects the policy of the receiver. Default: [`INBOX`](octopii_transfer::INBOX).
        purpose(purpose: impl Into<String>) => set_purpose(purpose.into());
        /// Data for the policy of the receiver. At most 64 KiB. Default: none.
        meta(meta: impl Into<Bytes>) => set_meta(meta.into());
        /// Id for `Peer::transfer_status`. Default: a random id.
        id(id: TransferId) => set_id(Some(id));
        /// The transfer fails after this time without activity of the receiver. Default: 30 s.
        idle_timeout(limit: Duration) => set_idle_timeout(limit);
        /// Minimum acknowledgement level of a file. Default: durable for a file, verified for
        /// memory. Directories are always durable.
        ack(level: AckLevel) => set_ack(Some(level));
        /// Also sends the symbolic links that can point outside the directory, which needs a
        /// [privileged](octopii_transfer::TreeInbox::privileged) receiver. With [`delete`](Self::delete), a
        /// symlink can then replace a file, or a directory with content. Default: such links fail.
        /// Only for directories.
        links() => set_links(true).set_explicit_links(true).set_only_directory(true);
        /// Omits all symbolic links.
        no_links() => set_links(false);
        /// Identifies this directory at the receiver, which updates a directory only from the same
        /// source. Default: this machine and the path. Only for directories.
        source_id(id: impl Into<String>) => set_source_id(Some(id.into())).set_only_directory(true);
        /// Declares that this node has a different id in each run, so that its id is not part of
        /// the default [source](Self::source_id). Only for directories.
        temporary_node_id() => set_temporary_node_id(true).set_only_directory(true);
        /// Callback for the outcome of every entry, with the address of the receiver. It runs on
        /// Octopii's threads and must return quickly. Only for directories.
        on_entry(callback: impl Fn(SocketAddr, &Path, &EntryOutcome) + Send + Sync + 'static)
            => on_entry(Arc::new(callback)).set_only_directory(true);
    }
}

impl Transfer<One> {
    setters! {
        /// Node id that the receiver must have. Other nodes at the address get nothing. Default:
        /// any node with a certificate of the cluster.
        node_id(id: NodeId) => set_node_id(Some(id));
    }
}

impl<P> Transfer<All<P>> {
    setters! {
        /// Returns when this many peers have the file, or when too many have failed for that.
        /// Default: waits for all. Only for files and memory.
        ///
        /// The other transfers continue in the background. Their result is
        /// [`Unfinished`](octopii_transfer::TransferError::Unfinished), and
        /// [`with_remaining`](Self::with_remaining) can await them. A peer that is [too far
        /// behind](octopii_transfer::TransferOptions::max_unfinished_memory) fails instead.
        quorum(peers: usize) => set_quorum(Some(peers));
        /// How a file reaches the peers. Default: peers relay files of at least 8 MiB to each
        /// other. Directories are always relayed.
        topology(topology: Topology) => set_topology(topology);
    }
}

impl Fetch {
    shared_setters!();

    setters! {
        /// Name of the new file or directory. The destination is then always the directory that
        /// contains it.
        name(name: impl Into<OsString>) => set_name(Some(encode_name(name.into())));
        /// Treatment of an existing file or directory with the name of the new one. Default: keeps
        /// both inside a directory, and replaces a file whose path you
        /// have named. In any case, a file that this node already has under the name is not sent.
        existing(existing: Existing) => set_existing(existing);
        /// Whether to create the symbolic links that cannot point outside the directory. Any other
        /// symlink then fails. Default: yes. An explicit `true` also lets [`delete`](Self::delete)
        /// replace a file, or a directory with content, by a symlink.
        links(links: bool) => set_links(links).set_explicit_links(links);
        /// Callback for the outcome of every entry of a directory. It runs on a blocking thread of
        /// Octopii, and the fetch waits for it.
        on_entry(callback: impl Fn(&Path, &EntryOutcome) + Send + Sync + 'static)
            => on_entry(Arc::new(move |_, path, outcome| callback(path, outcome)));
    }
}
