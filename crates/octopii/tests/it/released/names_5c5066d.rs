//! The documented paths that the release at commit 5c5066d has added. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::release::{
        Finding, Follow, FollowEvent, Follower, Installed, Published, Put, Release,
        ReleaseSettings, Releases, Version,
    };
};

const _: () = {
    use octopii::raft::restored_http_tokens;
};

const _: () = {
    use octopii::identity::{Denied, Right, Rights};
};

const _: () = {
    use octopii::network::Transport;
};

const _: () = {
    use octopii::metrics::ReleaseMetrics;
};

const _: () = {
    use octopii::testing::{heal, partition};
};

const _: () = {
    use octopii::transfer::TransferPlan;
};

const _: () = {
    use octopii_transfer::{INBOX, Source, TransferPlan};
};

const _: () = {
    use octopii_transport::{Denied, Right, Rights, Transport};
};
