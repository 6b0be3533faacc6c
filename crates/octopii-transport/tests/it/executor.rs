//! Calls to the executor from threads of other runtimes.

use std::future::pending;
use std::time::Duration;

use octopii_transport::Executor;

/// A thread of the application must not panic if Octopii's runtime shuts down while the thread
/// waits.
#[test]
fn a_timeout_ends_with_its_runtime() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let executor = Executor::new(runtime.handle().clone());
    let elsewhere = || tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(
        elsewhere().block_on(executor.timeout(Duration::from_secs(60), async { 7 })),
        Some(7)
    );
    assert_eq!(
        elsewhere().block_on(executor.timeout(Duration::from_millis(20), pending::<()>())),
        None
    );
    let waiting = {
        let executor = executor.clone();
        std::thread::spawn(move || {
            elsewhere().block_on(executor.timeout(Duration::from_secs(60), pending::<()>()))
        })
    };
    std::thread::sleep(Duration::from_millis(100));
    runtime.shutdown_background();
    assert_eq!(waiting.join().expect("the wait does not panic"), None);
    // A wait that starts after the shutdown does not panic either.
    assert_eq!(
        elsewhere().block_on(executor.timeout(Duration::from_secs(60), pending::<()>())),
        None
    );
}
