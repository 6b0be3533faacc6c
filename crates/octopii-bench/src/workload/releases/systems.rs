//! Two ways to release a directory on the same machines: Octopii, and Garage with rclone and a
//! pointer in etcd.

use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use octopii_bench::Outcome;

use crate::hosts::{Daemon, output};
use crate::process::octopii_command;
use crate::workload::distribute::LimitedNetwork;

pub(super) const PUBLISHER: usize = 0;
pub(super) const MEMBERS: Range<usize> = 1..4;
pub(super) const WRITER: usize = 4;

/// Variables of rclone and etcdctl, and the secrets of a Garage that only these namespaces can
/// reach.
const VARIABLES: &str = "RCLONE_CONFIG=/dev/null RCLONE_CONFIG_GARAGE_TYPE=s3 RCLONE_S3_PROVIDER=Other \
    RCLONE_S3_REGION=garage RCLONE_S3_NO_CHECK_BUCKET=true RCLONE_S3_ACCESS_KEY_ID=GK000000000000000000000001 \
    RCLONE_S3_SECRET_ACCESS_KEY=0000000000000000000000000000000000000000000000000000000000000001 \
    GARAGE_RPC_SECRET=0000000000000000000000000000000000000000000000000000000000000002 RUST_LOG=error";

pub(super) struct Machines {
    pub(super) network: LimitedNetwork,
    pub(super) followers: Range<usize>,
    pub(super) dir: tempfile::TempDir,
    program: PathBuf,
}

/// The lines of a system run on the publisher. Version `$n` is the directory `v$n`.
pub(super) struct System {
    pub(super) name: &'static str,
    pub(super) put: &'static str,
    pub(super) undo: &'static str,
    /// Prints the highest term of the members.
    pub(super) term: &'static str,
    /// Argument for the writer of keys.
    pub(super) store: String,
    /// The members come first.
    pub(super) processes: Vec<Daemon>,
}

fn each_member(text: impl Fn(usize, String) -> String, separator: &str) -> String {
    MEMBERS.map(|i| text(i, LimitedNetwork::ip(i))).collect::<Vec<_>>().join(separator)
}

impl Machines {
    pub(super) fn new(dir: tempfile::TempDir, followers: usize) -> Outcome<Self> {
        let followers = WRITER + 1..WRITER + 1 + followers;
        Ok(Self {
            network: LimitedNetwork::without_limits(followers.end)?,
            followers,
            dir,
            program: octopii_command()?,
        })
    }

    /// Returns a shell on a machine, in which `$0` is the `octopii` command.
    pub(super) fn shell(&self, host: usize, line: &str) -> Command {
        let mut command = self.network.nodes[host].command("sh");
        command.args(["-ec", line]).arg(&self.program).current_dir(&self.dir);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", self.dir.path());
        command.envs(VARIABLES.split(' ').filter_map(|pair| pair.split_once('=')));
        command.env(
            "RCLONE_S3_ENDPOINT",
            format!("http://{}:3900", LimitedNetwork::ip(MEMBERS.start + host % 3)),
        );
        command.env("ETCDCTL_ENDPOINTS", each_member(|_, ip| format!("https://{ip}:2379"), ","));
        for (name, file) in [("CACERT", "cert"), ("CERT", "cert"), ("KEY", "key")] {
            command.env(format!("ETCDCTL_{name}"), self.dir.path().join(file));
        }
        command.env("OCTOPII_NODES", each_member(|_, ip| format!("{ip}:4701"), ","));
        command.env("OCTOPII_IDENTITY", "octopii-operator.pem");
        command
    }

    pub(super) fn run(&self, line: &str) -> Outcome<String> {
        output(&mut self.shell(PUBLISHER, line))
    }

    /// Repeats a line until it succeeds, for up to a minute.
    fn wait_for(&self, line: &str) -> Outcome<String> {
        let begun = Instant::now();
        loop {
            match self.run(line) {
                Err(_) if begun.elapsed() < Duration::from_secs(60) => {
                    std::thread::sleep(Duration::from_millis(200));
                }
                ended => return ended,
            }
        }
    }

    pub(super) fn start_octopii(&self, followers: Range<usize>) -> Outcome<System> {
        self.run(
            r#""$0" cluster init; "$0" cluster issue --id 99 --role client --out writer.pem"#,
        )?;
        let (members, mut processes) =
            (each_member(|i, ip| format!("--member {i}={ip}:4701"), " "), Vec::new());
        for i in MEMBERS {
            self.run(&format!(r#""$0" cluster issue --id {i} --out {i}.pem"#))?;
            let ip = LimitedNetwork::ip(i);
            let line = format!(
                r#"exec "$0" node --data-dir node{i} --identity {i}.pem --bind {ip}:4701 {members}"#
            );
            processes.push(Daemon::start(&mut self.shell(i, &line))?);
        }
        self.wait_for(r#""$0" release list"#)?;
        for i in followers {
            self.run(&format!(
                r#""$0" cluster issue --id {i} --role client --follow site --out {i}.pem"#
            ))?;
            let line = format!(r#"exec "$0" release follow site Octopii{i} --identity {i}.pem"#);
            processes.push(Daemon::start(&mut self.shell(i, &line))?);
        }
        Ok(System {
            name: "Octopii",
            put: r#"exec "$0" release put site v$n"#,
            undo: r#"exec "$0" release undo site"#,
            term: r#""$0" cluster status --json | grep -o '"term":[0-9]*' | cut -d: -f2 | sort -n | tail -1"#,
            store: format!("{}:4701", LimitedNetwork::ip(MEMBERS.start)),
            processes,
        })
    }

    /// The followers begin with links to `v1`, which spares them a download that is not measured.
    pub(super) fn start_peer(&self) -> Outcome<System> {
        let (dir, mut processes) = (self.dir.path(), Vec::new());
        let own = rcgen::generate_simple_self_signed(
            MEMBERS.map(LimitedNetwork::ip).collect::<Vec<_>>(),
        )?;
        std::fs::write(dir.join("cert"), own.cert.pem())?;
        std::fs::write(dir.join("key"), own.signing_key.serialize_pem())?;
        std::fs::write(dir.join("follow.sh"), include_str!("follow.sh"))?;
        let members = each_member(|i, ip| format!("etcd{i}=https://{ip}:2380"), ",");
        for i in MEMBERS {
            let (ip, data) =
                (LimitedNetwork::ip(i), dir.join(format!("garage{i}")).display().to_string());
            let config = format!(
                "metadata_dir = '{data}/meta'\ndata_dir = '{data}/data'\nreplication_factor = 3\n\
                 metadata_fsync = true\ndata_fsync = true\nrpc_bind_addr = '{ip}:3901'\nrpc_public_addr = '{ip}:3901'\n\
                 [s3_api]\ns3_region = 'garage'\napi_bind_addr = '{ip}:3900'\n"
            );
            std::fs::write(dir.join(format!("{i}.toml")), config)?;
            let etcd = format!(
                "exec etcd --name etcd{i} --initial-cluster {members} 2>etcd{i}.log \
                 --listen-client-urls https://{ip}:2379 --advertise-client-urls https://{ip}:2379 \
                 --listen-peer-urls https://{ip}:2380 --initial-advertise-peer-urls https://{ip}:2380 \
                 --client-cert-auth --trusted-ca-file cert --cert-file cert --key-file key \
                 --peer-client-cert-auth --peer-trusted-ca-file cert --peer-cert-file cert --peer-key-file key"
            );
            for line in [etcd, format!("exec garage -c {i}.toml server")] {
                processes.push(Daemon::start(&mut self.shell(i, &line))?);
            }
        }
        for i in MEMBERS {
            self.wait_for(&format!(
                "id=$(garage -c {i}.toml node id -q); [ {i} = 1 ] || garage -c 1.toml node connect $id
                 garage -c 1.toml layout assign --zone zone{i} --capacity 100G ${{id%@*}}"
            ))?;
        }
        self.run("garage -c 1.toml layout apply --version 1")?;
        self.wait_for("garage -c 1.toml bucket create site")?;
        self.run(
            "garage -c 1.toml key import --yes $RCLONE_S3_ACCESS_KEY_ID $RCLONE_S3_SECRET_ACCESS_KEY
             garage -c 1.toml bucket allow --read --write --key $RCLONE_S3_ACCESS_KEY_ID site",
        )?;
        self.wait_for("etcdctl endpoint health")?;
        for i in self.followers.clone() {
            self.run(&format!("mkdir Garage{i}; cp -al v1 Garage{i}/1"))?;
            let line =
                format!("cd Garage{i}; exec etcdctl watch --rev 1 site -- sh -e ../follow.sh");
            processes.push(Daemon::start(&mut self.shell(i, &line))?);
        }
        Ok(System {
            name: "Garage",
            put: "rclone sync --checksum --fast-list --s3-no-head --transfers 32 --checkers 32 \
                  --copy-dest garage:site/$((n - 1)) v$n garage:site/$n; etcdctl put site $n",
            undo: "etcdctl put site $((n - 1))",
            term: r#"etcdctl endpoint status -w json | grep -o '"raftTerm":[0-9]*' | cut -d: -f2 | sort -n | tail -1"#,
            store: format!("https://{}:2379", LimitedNetwork::ip(MEMBERS.start)),
            processes,
        })
    }
}
