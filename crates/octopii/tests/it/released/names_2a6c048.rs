//! The documented paths that the release at commit 2a6c048 has added. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::release::Delay;
};

const _: () = {
    use octopii::transfer::NotADigest;
};

const _: () = {
    use octopii_transfer::NotADigest;
};
