//! The documented paths that the release at commit 3d68cae has added. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::release::{Batch, Rollout, RolloutState, SwitchOptions};
};

const _: () = {
    use octopii::rpc::{Extensions, Servers};
};

const _: () = {
    use octopii::rpc::middleware::{
        BoxFuture, Call, CallService, Channel, HandlerService, Layer, OutgoingCall, Service,
        layer_fn,
    };
};

const _: () = {
    use octopii::raft::LeaderChanges;
};

const _: () = {
    use octopii::testing::{heal_replicas, partition_replicas};
};

const _: () = {
    use octopii_rpc::{Extensions, Servers};
};

const _: () = {
    use octopii_rpc::middleware::{
        BoxFuture, Call, CallService, Channel, HandlerService, Layer, OutgoingCall, Service,
        layer_fn,
    };
};
