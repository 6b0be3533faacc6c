//! Simulated clock and randomness of the current thread.
//!
//! `libc_overrides.rs` replaces functions of the C library, and calls this module from them. On a
//! thread that has not called [`enter`], the functions here return nothing, and the overrides call
//! the real system. Simulations thus do not disturb other tests in the same process.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::Rng;

/// Wall-clock time at the start of a simulation: 2030-01-01T00:00:00Z, as time since the Unix
/// epoch.
pub const EPOCH: Duration = Duration::from_secs(1_893_456_000);

struct World {
    random: Rng,
    elapsed: Duration,
    has_real_calendar: bool,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Ends the simulated world of this thread when dropped.
#[derive(Debug)]
pub struct Guard {
    // The guard must be dropped on the thread that called `enter`.
    _not_send: PhantomData<*const ()>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = WORLD.try_with(|world| world.borrow_mut().take());
    }
}

/// Starts a simulated world on this thread, with random numbers from `seed` and the clock at
/// [`EPOCH`].
///
/// Call this on a new thread: thread-local generators and hash keys that already have a seed keep
/// it.
///
/// # Panics
///
/// Panics if this thread is already in a simulated world.
pub fn enter(seed: u64) -> Guard {
    WORLD.with(|world| {
        let mut world = world.borrow_mut();
        assert!(world.is_none(), "this thread already runs a simulation");
        *world = Some(World {
            random: Rng::labelled(seed, "operating system"),
            elapsed: Duration::ZERO,
            has_real_calendar: false,
        });
    });
    Guard { _not_send: PhantomData }
}

/// Runs `body` in a simulated world on a new thread.
pub(crate) fn spawn<T: Send + 'static>(
    seed: u64,
    body: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let builder = std::thread::Builder::new().name("simulation".to_owned()).stack_size(16 << 20);
    let thread = builder.spawn(move || {
        let _world = enter(seed);
        body()
    });
    thread.expect("the machine can start a thread")
}

/// Returns whether this thread runs a simulation.
pub fn is_entered() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// Lets `SystemTime` show the real time, for code that compares it with the times of real files.
/// Call this before any certificate is issued.
pub fn use_real_calendar() {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            world.has_real_calendar = true;
        }
    });
}

/// Sets the time since the start of the simulation.
pub fn set_elapsed(elapsed: Duration) {
    WORLD.with(|world| {
        if let Some(world) = world.borrow_mut().as_mut() {
            world.elapsed = elapsed;
        }
    });
}

/// Returns the time since the start of the simulation, or zero outside a simulation.
pub fn elapsed() -> Duration {
    WORLD
        .try_with(|world| world.borrow().as_ref().map(|world| world.elapsed))
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// Returns the simulated wall-clock time since the Unix epoch, or `None` if the real one applies.
pub fn wall_clock() -> Option<Duration> {
    let read = |world: &RefCell<Option<World>>| match &*world.try_borrow().ok()? {
        Some(world) if !world.has_real_calendar => Some(EPOCH + world.elapsed),
        _ => None,
    };
    WORLD.try_with(read).ok().flatten()
}

/// Fills `out` with random bytes of the simulation and returns `true`. Outside a simulation, leaves
/// `out` unchanged and returns `false`.
pub fn fill_random(out: &mut [u8]) -> bool {
    WORLD
        .try_with(|world| match world.try_borrow_mut().ok()?.as_mut() {
            Some(world) => {
                world.random.fill(out);
                Some(())
            }
            None => None,
        })
        .ok()
        .flatten()
        .is_some()
}
