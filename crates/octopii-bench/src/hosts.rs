//! Network namespaces as machines, and links between them. Needs root and `ip`.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use octopii_bench::Outcome;

/// Runs a command and returns its output.
pub(crate) fn output(command: &mut Command) -> Outcome<String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(
            format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim()).into()
        );
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// A process in the background. Dropping this value kills it.
pub(crate) struct Daemon(Child);

impl Daemon {
    pub(crate) fn start(command: &mut Command) -> Outcome<Self> {
        // Some programs end with their standard input.
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        Ok(Self(child.map_err(|error| format!("{command:?}: {error}"))?))
    }

    pub(crate) fn id(&self) -> String {
        self.0.id().to_string()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A network namespace. Dropping this value deletes it.
pub(crate) struct Host(String);

impl Host {
    pub(crate) fn new(name: &str) -> Outcome<Self> {
        let name = format!("octopii-{}-{name}", std::process::id());
        output(Command::new("ip").args(["netns", "add", &name]))?;
        let host = Self(name);
        host.run("ip link set lo up")?;
        Ok(host)
    }

    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0]).arg(program);
        command
    }

    /// Runs a line of the shell and returns its output.
    pub(crate) fn run(&self, line: &str) -> Outcome<String> {
        output(self.command("sh").args(["-ec", line]))
    }

    /// Connects the new device `eth0` of this host to the new device `port` of `hub`.
    pub(crate) fn connect(&self, hub: &Self, port: &str, ip: &str) -> Outcome<()> {
        hub.run(&format!("ip link add {port} up type veth peer name eth0 netns {}", self.0))?;
        self.run(&format!("ip address add {ip}/16 dev eth0; ip link set eth0 up")).map(drop)
    }

    /// Drops the packets that arrive from now on and meet a condition. Needs `nft`.
    pub(crate) fn drop_udp(&self, condition: &str) -> Outcome<()> {
        output(self.command("nft").arg(Self::dropping(condition))).map(drop)
    }

    /// Returns the rules for that.
    pub(crate) fn dropping(condition: &str) -> String {
        format!(
            "add table inet wall; add chain inet wall in {{ type filter hook input priority 0; }}; add rule inet wall in {condition} drop"
        )
    }

    /// Admits only ssh from now on, and the replies to what this host has sent. Needs `nft`.
    pub(crate) fn admit_only_ssh(&self) -> Outcome<()> {
        let rules = "add table inet ssh
            add chain inet ssh in { type filter hook input priority 0; policy drop; }
            add rule inet ssh in iifname lo accept
            add rule inet ssh in tcp dport 22 accept
            add rule inet ssh in ct state established accept";
        output(self.command("nft").arg(rules)).map(drop)
    }

    /// Limits the rate at which a device sends.
    pub(crate) fn limit(&self, device: &str, mbit: u32) -> Outcome<()> {
        self.run(&format!(
            "tc qdisc add dev {device} root tbf rate {mbit}mbit burst 256kb latency 50ms"
        ))
        .map(drop)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Err(error) = output(Command::new("ip").args(["netns", "delete", &self.0])) {
            eprintln!("cannot remove a network namespace: {error}");
        }
    }
}

/// The network between a client and a server.
pub(crate) struct Link {
    _emulators: Vec<Daemon>,
    /// The client is the first host, and the server the last one.
    hosts: Vec<Host>,
    pub(crate) server_ip: &'static str,
}

impl Link {
    /// Runs both sides on one host.
    pub(crate) fn loopback() -> Outcome<Self> {
        Ok(Self { _emulators: Vec::new(), hosts: vec![Host::new("both")?], server_ip: "127.0.0.1" })
    }

    /// Connects two hosts with a cable that has an MTU of 1,500 bytes, and perhaps a rate in
    /// Mbit/s.
    pub(crate) fn two_hosts(mbit: Option<u32>) -> Outcome<Self> {
        let (client, server) = (Host::new("client")?, Host::new("server")?);
        client.connect(&server, "eth0", "10.77.0.1")?;
        server.run("ip address add 10.77.0.2/16 dev eth0")?;
        mbit.map_or(Ok(()), |mbit| client.limit("eth0", mbit))?;
        Ok(Self { _emulators: Vec::new(), hosts: vec![client, server], server_ip: "10.77.0.2" })
    }

    /// Emulates a long link that loses `loss` percent of the packets in each direction. Needs
    /// `vde_switch` and `wirefilter`.
    pub(crate) fn distant(dir: &Path, mbit: u32, round_trip: Duration, loss: f64) -> Outcome<Self> {
        let (client, hub, server) = (Host::new("client")?, Host::new("hub")?, Host::new("server")?);
        for (host, n) in [(&client, 1), (&server, 2)] {
            host.connect(&hub, &format!("port{n}"), &format!("10.77.0.{n}"))?;
            hub.run(&format!(
                "ip link add bridge{n} up type bridge; ip tuntap add tap{n} mode tap
                 ip link set port{n} master bridge{n}; ip link set tap{n} master bridge{n} up"
            ))?;
            hub.limit(&format!("tap{n}"), mbit)?;
        }
        let (switch, delay) = (dir.join("switch"), round_trip.as_millis() / 2);
        let first = Daemon::start(
            hub.command("vde_switch").args(["--hub", "--tap", "tap1", "--sock"]).arg(&switch),
        )?;
        std::thread::sleep(Duration::from_millis(300));
        let ends = format!("{}:tap://tap2", switch.display());
        let mut filter = hub.command("wirefilter");
        filter
            .args(["-v", &ends, "-d", &delay.to_string(), "-l", &loss.to_string()])
            .stderr(Stdio::null());
        let emulators = vec![Daemon::start(&mut filter)?, first];
        Ok(Self { _emulators: emulators, hosts: vec![client, hub, server], server_ip: "10.77.0.2" })
    }

    /// Emulates a client behind a router with NAT, and a distant server whose firewall admits only
    /// ssh. Needs `nft` and `python3`.
    pub(crate) fn behind_firewall(mbit: u32, round_trip: Duration) -> Outcome<Self> {
        let client = Host::new("client")?;
        let router = Host::new("router")?;
        let server = Host::new("server")?;

        client.connect(&router, "inside", "10.78.0.2")?;
        client.run("ip route add default via 10.78.0.1")?;
        router.run("ip address add 10.78.0.1/16 dev inside")?;

        let delay = (round_trip / 2).as_millis().to_string();
        let script = include_str!("../delay");
        let emulator = Daemon::start(
            router.command("python3").args(["-c", script, "outside", "far", &delay]),
        )?;
        router.run(&format!(
            "timeout 10 sh -c 'until ip link show far; do sleep 0.05; done' >/dev/null 2>&1
             ip link set far netns {}
             echo 1 >/proc/sys/net/ipv4/ip_forward",
            server.0
        ))?;
        for (host, device, ip) in [(&router, "outside", "10.77.0.1"), (&server, "far", "10.77.0.2")]
        {
            host.run(&format!(
                "ip address add {ip}/16 dev {device}; ip link set {device} up txqueuelen 5000"
            ))?;
            host.limit(device, mbit)?;
        }

        let nat = "add table ip router
            add chain ip router out { type nat hook postrouting priority 100; }
            add rule ip router out oifname outside masquerade
            add chain ip router in { type filter hook input priority 0; }
            add rule ip router in iifname outside ct state new drop";
        output(router.command("nft").arg(nat))?;
        server.admit_only_ssh()?;
        Ok(Self {
            _emulators: vec![emulator],
            hosts: vec![client, router, server],
            server_ip: "10.77.0.2",
        })
    }

    pub(crate) fn client(&self) -> &Host {
        &self.hosts[0]
    }

    pub(crate) fn server(&self) -> &Host {
        &self.hosts[self.hosts.len() - 1]
    }

    /// Returns the bytes that client and server have sent, with their packet headers.
    pub(crate) fn sent_bytes(&self) -> Outcome<u64> {
        let read = |host: &Host| host.run("cat /sys/class/net/*/statistics/tx_bytes");
        let counters = read(self.client())?
            + &if self.hosts.len() > 1 { read(self.server())? } else { String::new() };
        Ok(counters.lines().map(str::parse::<u64>).sum::<Result<_, _>>()?)
    }
}
