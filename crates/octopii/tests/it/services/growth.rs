//! Types that grow, in requests and responses, whichever side is upgraded first.

#[path = "../../versions/table.rs"]
mod table;

use self::table::{New, Old, REQUESTS, RESPONSES, extensible, new, old};
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_value_arrives_whole_or_its_error_names_the_addition() {
    let configs = testing::configs(3);
    let mut nodes = Vec::new();
    for (config, register) in
        configs.iter().zip([old::register, new::register, extensible::register])
    {
        let mut router = Router::new();
        register(&mut router, ());
        nodes.push(serve(config, router).await);
    }
    let [at_old, at_new, at_extensible] = [0, 1, 2].map(|at| nodes[at].local_addr());
    let rpc = &client(&configs, 9, &Rights::default()).rpc().clone();
    for case in table::cases() {
        let value = &case.value;
        for way in REQUESTS {
            // The word changes nothing for requests.
            match extensible::Client::carry(rpc, at_old, way, value).await {
                Err(status) if case.is_hidden => {
                    assert!(status.message.contains("would lose"), "{status}");
                }
                outcome => case.check::<Old>(way, outcome),
            }
            if case.addition.is_none() {
                case.check::<New>(way, old::Client::carry(rpc, at_new, way, value).await);
            }
        }
        for way in RESPONSES {
            case.check::<Old>(way, old::Client::carry(rpc, at_new, way, value).await);
            assert_eq!(
                old::Client::carry(rpc, at_extensible, way, value).await.ok(),
                case.read_as::<Old>(),
                "{value}"
            );
            if case.addition.is_none() {
                case.check::<New>(way, new::Client::carry(rpc, at_old, way, value).await);
            }
        }
    }
}
