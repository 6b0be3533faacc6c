//! The JSON gateway beside that of etcd. Each client has its own connection to the leader, without
//! TLS.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use octopii::OctopiiRuntime;
use octopii::identity::HttpTokenRequest;
use octopii_bench::Outcome;
use octopii_bench::report::median;

use super::etcd;
use super::load::{Load, Store};
use super::nodes::Nodes;
use crate::memory;

pub(crate) fn measure(dir: &Path, rounds: usize, time: Duration, mib: usize) -> Outcome<()> {
    println!("\n### Puts of 100 B through the JSON gateway, from 64 clients\n");
    println!("| | Octopii, per second | etcd | ratio |\n|---|---|---|---|");
    let (runtime, dir) = (OctopiiRuntime::new(1), tempfile::tempdir_in(dir)?);
    runtime.block_on(async {
        let sockets =
            (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
        let ports: Vec<_> =
            sockets.into_iter().map(|socket| socket.local_addr()).collect::<Result<_, _>>()?;
        let nodes = Nodes::start_with_http(&runtime, dir.path(), 3, ports.clone())?;
        let (etcd, processes) = etcd::start(dir.path()).await?;
        let leader = nodes.serving(0).await?;
        let (token, _) =
            nodes.client(leader)?.create_http_token(&HttpTokenRequest::default()).await?;
        let load = Load { clients: 64, value: Some(100), ..super::GROWTH };
        for (name, is_once) in [("puts", false), ("with `Idempotency-Key`", true)] {
            let (mut ours, mut theirs) = (Vec::new(), Vec::new());
            for _ in 0..rounds {
                let gateway =
                    Gateway::new(ports[leader], Api::Octopii { token: token.clone(), is_once });
                ours.push(load.run_for(&gateway, time).await?.per_second);
                theirs.push(
                    load.run_for(&Gateway::new(etcd.plain_addr(), Api::Etcd), time)
                        .await?
                        .per_second,
                );
            }
            let mut ratios: Vec<f64> = ours.iter().zip(&theirs).map(|(a, b)| a / b).collect();
            println!(
                "| {name} | {:.0} | {:.0} | {:.2} |",
                median(&mut ours),
                median(&mut theirs),
                median(&mut ratios)
            );
        }
        drop((processes, nodes));
        // The peak of a new process is not that of the puts.
        let alone = Nodes::start_with_http(&runtime, dir.path(), 1, ports.clone())?;
        alone.serving(0).await?;
        let (token, _) = alone.client(0)?.create_http_token(&HttpTokenRequest::default()).await?;
        let (process, begun) = (alone.processes[0].id(), Instant::now());
        let before = memory::kib(&process)?;
        upload(ports[0], &token, mib)?;
        let (added, rate) = (
            memory::peak_kib(&process)?.saturating_sub(before),
            mib as f64 / begun.elapsed().as_secs_f64(),
        );
        println!(
            "\nAn upload of {mib} MiB adds {:.1} MiB to the node, at {rate:.0} MiB/s.",
            added as f64 / 1024.0
        );
        Ok(())
    })
}

fn upload(addr: SocketAddr, token: &str, mib: usize) -> Outcome<()> {
    let (mut stream, mut block) = (std::net::TcpStream::connect(addr)?, vec![0; 1 << 20]);
    rand::fill(&mut block[..]);
    let length = mib << 20;
    write!(
        stream,
        "PUT /v1/inbox/large HTTP/1.1\r\nHost: {addr}\r\nAuthorization: Bearer {token}\r\n"
    )?;
    write!(stream, "Content-Length: {length}\r\nConnection: close\r\n\r\n")?;
    let sent = (0..mib).try_for_each(|_| stream.write_all(&block));
    let (mut stream, mut response) = (BufReader::new(stream), String::new());
    stream.read_line(&mut response)?;
    if !response.contains(" 201 ") {
        stream.read_to_string(&mut response)?;
        return Err(format!("the upload has failed: {response}").into());
    }
    Ok(sent?)
}

#[derive(Clone)]
enum Api {
    Octopii { token: String, is_once: bool },
    Etcd,
}

#[derive(Clone)]
struct Gateway {
    addr: SocketAddr,
    api: Api,
    idle: Arc<Mutex<Vec<SendRequest<Full<Bytes>>>>>,
}

impl Gateway {
    fn new(addr: SocketAddr, api: Api) -> Self {
        Self { addr, api, idle: Arc::default() }
    }

    async fn send(&self, request: http::request::Builder, body: Vec<u8>) -> Outcome<()> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => {
                let stream = tokio::net::TcpStream::connect(self.addr).await?;
                stream.set_nodelay(true)?;
                let (connection, driver) = handshake(TokioIo::new(stream)).await?;
                tokio::spawn(driver);
                connection
            }
        };
        connection.ready().await?;
        let request = request.header("host", "127.0.0.1").body(body.into())?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(connection);
        if head.status.is_success() {
            Ok(())
        } else {
            Err(format!("{}: {body:?}", head.status).into())
        }
    }
}

impl Store for Gateway {
    async fn write(&self, key: &[u8], value: Vec<u8>) -> Outcome<()> {
        let key = HEXLOWER.encode(&key[..8]);
        match &self.api {
            Api::Octopii { token, is_once } => {
                let request = http::Request::put(format!("/v1/kv/{key}"))
                    .header("authorization", format!("Bearer {token}"));
                self.send(
                    if *is_once { request.header("idempotency-key", key) } else { request },
                    value,
                )
                .await
            }
            Api::Etcd => {
                let body = format!(
                    r#"{{"key":"{}","value":"{}"}}"#,
                    BASE64.encode(key.as_bytes()),
                    BASE64.encode(&value)
                );
                self.send(http::Request::post("/v3/kv/put"), body.into()).await
            }
        }
    }

    async fn read(&self, _: &[u8]) -> Outcome<()> {
        Err("this benchmark measures only puts".into())
    }
}
