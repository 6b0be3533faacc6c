//! Simulated machines, the network between them and the simulated time.

mod machine;
mod socket;
mod uplink;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use turmoil::Sim;

pub use self::machine::Machine;
pub use self::socket::PacketFaults;
use self::socket::{BootSockets, ClosedPorts};
pub use self::uplink::Uplink;
use crate::{Power, Rng, SimDisk, Trace, world};

/// Result of a machine's software. An error ends the simulation with a panic.
pub type Outcome = Result<(), Box<dyn Error>>;

/// Options of a [`Scenario`].
#[derive(Debug, Clone)]
pub struct Options {
    /// Shortest delay of a datagram, in whole milliseconds. Default 1 ms.
    pub min_latency: Duration,
    /// Longest delay of a datagram, in whole milliseconds. Most datagrams take much less. Default
    /// 10 ms.
    pub max_latency: Duration,
    /// Loss and duplication of datagrams. Default none.
    pub packet_faults: PacketFaults,
    /// Number of events that the trace keeps as text. Default 2,000. The digest covers all events.
    pub kept_events: usize,
    /// Length of a step. Datagrams leave only between steps. Default 1 ms; longer ones make idle
    /// time cheaper.
    pub step: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            min_latency: Duration::from_millis(1),
            max_latency: Duration::from_millis(10),
            packet_faults: PacketFaults::default(),
            kept_events: 2000,
            step: Duration::from_millis(1),
        }
    }
}

/// Maximum simulated time of a scenario. A longer run is treated as a failure.
const MAX_SIMULATED_TIME: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of datagrams that wait at a socket. Further datagrams are lost.
const SOCKET_QUEUE: usize = 4096;

/// A running simulation: machines that execute production code, in [steps](Options::step).
pub struct Scenario {
    sim: Sim<'static>,
    seed: u64,
    packet_faults: PacketFaults,
    trace: Trace,
    hosts: BTreeMap<String, Host>,
    closed_ports: Arc<Mutex<ClosedPorts>>,
}

struct Host {
    disk: SimDisk,
    boots: Rc<RefCell<Boots>>,
}

#[derive(Default)]
struct Boots {
    count: u64,
    /// Power state of the current boot, or of the last one.
    power: Power,
    /// Whether turmoil still runs the software. After a power cut it runs until the end of the
    /// step.
    running: bool,
}

/// The condition of [`Scenario::run_until`] did not hold within the time limit.
#[derive(Debug)]
pub struct TimedOut {
    waited: Duration,
}

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "did not happen within {:?} of simulated time", self.waited)
    }
}

impl Error for TimedOut {}

impl Scenario {
    /// Creates a scenario and runs `body` with it on a new thread, so that earlier use of
    /// thread-local generators has no influence.
    ///
    /// The same seed gives the same run only in a process of its own, because a process shares
    /// counters such as tokio's task ids and the seeds of its `select!`.
    ///
    /// # Panics
    ///
    /// Resumes a panic of `body`, after printing the seed and the last events.
    pub fn run<T: Send + 'static>(
        seed: u64,
        options: Options,
        body: impl FnOnce(&mut Self) -> T + Send + 'static,
    ) -> T {
        let simulation = move || {
            let mut scenario = Self::new(seed, &options);
            let _report = ReportOnPanic { seed, trace: scenario.trace.clone() };
            body(&mut scenario)
        };
        match world::spawn(seed, simulation).join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    fn new(seed: u64, options: &Options) -> Self {
        let sim = turmoil::Builder::new()
            .rng_seed(Rng::labelled(seed, "turmoil").next())
            .epoch(std::time::UNIX_EPOCH + world::EPOCH)
            .simulation_duration(MAX_SIMULATED_TIME)
            .tick_duration(options.step)
            .min_message_latency(options.min_latency)
            .max_message_latency(options.max_latency)
            .udp_capacity(SOCKET_QUEUE)
            .build();
        let trace = Trace::new(options.kept_events);
        Self {
            sim,
            seed,
            packet_faults: options.packet_faults,
            trace,
            hosts: BTreeMap::new(),
            closed_ports: Arc::default(),
        }
    }

    /// Returns the seed of this scenario.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the record of all events so far.
    pub fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Returns a random number generator for the scenario's own choices, specific to `purpose`.
    pub fn rng(&self, purpose: &str) -> Rng {
        Rng::labelled(self.seed, &format!("scenario {purpose}"))
    }

    /// Adds a machine with an empty disk and boots it. `software` runs once per boot.
    pub fn host<F, Fut>(&mut self, name: &str, software: F)
    where
        F: Fn(Machine) -> Fut + 'static,
        Fut: Future<Output = Outcome> + 'static,
    {
        let disk = self.trace.disk(name, Rng::labelled(self.seed, name).next());
        let boots = Rc::new(RefCell::new(Boots::default()));
        self.hosts.insert(name.to_owned(), Host { disk: disk.clone(), boots: Rc::clone(&boots) });
        let (seed, packet_faults, trace, name) =
            (self.seed, self.packet_faults, self.trace.clone(), name.to_owned());
        let closed_ports = Arc::clone(&self.closed_ports);
        self.sim.host(name.clone(), move || {
            let power = disk.power();
            let boot = boots.borrow_mut().begin(&power);
            let (name, disk, trace) = (name.clone(), disk.clone(), trace.clone());
            let ports = BootSockets::default();
            let machine = Machine {
                name,
                boot,
                seed,
                disk,
                power: power.clone(),
                trace,
                packet_faults,
                ports: ports.clone(),
                closed_ports: Arc::clone(&closed_ports),
            };
            let running = software(machine);
            async move {
                let _ports = CloseOnDrop(ports);
                match running.await {
                    // The software failed because its disk lost power. `Scenario::step` takes the
                    // machine down after this step.
                    Err(_) if !power.is_on() => std::future::pending().await,
                    ended => ended,
                }
            }
        });
    }

    /// Returns the disk of a machine.
    ///
    /// # Panics
    ///
    /// Panics if no machine has this name.
    pub fn disk(&self, name: &str) -> &SimDisk {
        &self.hosts.get(name).unwrap_or_else(|| panic!("no machine is called {name}")).disk
    }

    /// Cuts the power of a machine. Its unsynced data is kept or lost as described for [`SimDisk`].
    /// The machine stays down until [`Scenario::boot`].
    pub fn crash(&mut self, name: &str) {
        // First the disk: nothing that the tasks do while they are dropped may reach the disk or
        // the network.
        self.disk(name).crash();
        self.take_down(name);
    }

    /// Schedules a power cut of a machine during one of its disk operations, as described for
    /// [`SimDisk::crash_after`]. The machine then stays down until [`Scenario::boot`].
    pub fn crash_after(&mut self, name: &str, calls: u64) {
        self.disk(name).crash_after(calls);
    }

    /// Returns whether a machine is up.
    pub fn is_up(&self, name: &str) -> bool {
        let boots = self.hosts[name].boots.borrow();
        boots.running && boots.power.is_on()
    }

    /// Kills the software of a machine without losing its written data. The machine stays down
    /// until [`Scenario::boot`], and reports its closed ports to the senders of datagrams.
    pub fn kill(&mut self, name: &str) {
        self.disk(name).kill();
        self.closed_ports().killed.insert(self.sim.lookup(name));
        self.take_down(name);
    }

    /// Boots a machine that is down.
    ///
    /// # Panics
    ///
    /// Panics if the machine is up.
    pub fn boot(&mut self, name: &str) {
        assert!(!self.is_up(name), "{name} is up already");
        self.disk(name).cancel_scheduled_end();
        self.trace.record(name, format_args!("boot"), &[]);
        self.closed_ports().killed.remove(&self.sim.lookup(name));
        self.sim.bounce(name);
    }

    /// Cuts the network between two machines, in both directions.
    pub fn partition(&mut self, a: &str, b: &str) {
        self.trace.record(a, format_args!("partitioned from {b}"), &[]);
        self.sim.partition(a, b);
    }

    /// Lets a firewall of `to` drop the datagrams of `from`, and report a closed port for them.
    pub fn reject(&mut self, from: &str, to: &str) {
        self.trace.record(to, format_args!("rejects {from}"), &[]);
        self.closed_ports().rejected.insert((self.sim.lookup(from), self.sim.lookup(to)));
    }

    fn closed_ports(&self) -> MutexGuard<'_, ClosedPorts> {
        self.closed_ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Repairs the network between two machines: ends a partition, and the rejections in both
    /// directions.
    pub fn repair(&mut self, a: &str, b: &str) {
        let (one, other) = (self.sim.lookup(a), self.sim.lookup(b));
        self.closed_ports().rejected.retain(|path| ![(one, other), (other, one)].contains(path));
        self.trace.record(a, format_args!("joined with {b}"), &[]);
        self.sim.repair(a, b);
    }

    /// Sets the time that packets take between two hosts. Packets in flight keep their time.
    pub fn set_latency(&mut self, a: &str, b: &str, one_way: Duration) {
        self.trace.record(a, format_args!("latency of {one_way:?} to {b}"), &[]);
        self.sim.set_link_latency(a, b, one_way);
    }

    /// Returns the simulated time since the start.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Advances all machines by one step.
    ///
    /// # Panics
    ///
    /// Panics if the software of a machine returns an error.
    pub fn step(&mut self) {
        world::set_elapsed(self.sim.elapsed());
        if let Err(e) = self.sim.step() {
            panic!("a machine's software failed: {e}");
        }
        let lost_power = |host: &Host| {
            let boots = host.boots.borrow();
            boots.running && !boots.power.is_on()
        };
        let dead: Vec<String> = self
            .hosts
            .iter()
            .filter(|(_, host)| lost_power(host))
            .map(|(name, _)| name.clone())
            .collect();
        dead.iter().for_each(|name| self.take_down(name));
    }

    fn take_down(&mut self, name: &str) {
        self.hosts[name].boots.borrow_mut().running = false;
        self.sim.crash(name);
    }

    /// Advances the simulation by `time`.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step();
        }
    }

    /// Advances the simulation until `condition` holds. Fails after `limit` of simulated time.
    pub fn run_until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut() -> bool,
    ) -> Result<(), TimedOut> {
        let end = self.elapsed() + limit;
        while !condition() {
            if self.elapsed() >= end {
                return Err(TimedOut { waited: limit });
            }
            self.step();
        }
        Ok(())
    }

    /// Advances the simulation until a machine is down. Fails after `limit` of simulated time.
    pub fn run_until_down(&mut self, name: &str, limit: Duration) -> Result<(), TimedOut> {
        let boots = Rc::clone(&self.hosts[name].boots);
        self.run_until(limit, || !boots.borrow().running)
    }
}

/// Closes the sockets of a boot. It is dropped with the machine's software, since turmoil can
/// unbind the ports only then.
struct CloseOnDrop(BootSockets);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Boots {
    /// Records a new boot and returns the number of earlier ones.
    fn begin(&mut self, power: &Power) -> u64 {
        self.power = power.clone();
        self.running = true;
        self.count += 1;
        self.count - 1
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        // Cut the power before the simulation drops its tasks: their sockets cannot send outside a
        // running simulation.
        self.hosts.values().for_each(|host| host.disk.kill());
    }
}

impl fmt::Debug for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scenario")
            .field("seed", &self.seed)
            .field("elapsed", &self.elapsed())
            .finish_non_exhaustive()
    }
}

/// Prints the seed and the last events if the simulation panics.
struct ReportOnPanic {
    seed: u64,
    trace: Trace,
}

impl Drop for ReportOnPanic {
    #[expect(clippy::print_stderr, reason = "the report of a failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the simulation with seed {} failed; its last events:", self.seed);
            let events = self.trace.events();
            for event in &events[events.len().saturating_sub(40)..] {
                eprintln!("  {event}");
            }
        }
    }
}
