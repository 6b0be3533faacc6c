//! Settings beyond [`Config`], from code or from the same file.

use std::path::Path;
use std::time::Duration;

use octopii_rpc::ClientOptions;
use octopii_transport::{Address, Congestion, EndpointOptions};
use serde::Deserialize;

use super::{Config, ConfigError, File, not_a_duration, parse_duration, set};

/// Further settings of a node, beside its [`Config`]. Later releases add their settings here.
///
/// Start with the default and change its fields, or read the file of the configuration with
/// [`load`](Self::load). Give the result to [`NodeBuilder::settings`](crate::NodeBuilder::settings).
///
/// ```no_run
/// use std::path::Path;
/// use octopii::{Config, OctopiiNode, OctopiiRuntime, Settings};
///
/// # async fn example(runtime: OctopiiRuntime) -> Result<(), Box<dyn std::error::Error>> {
/// let file = Some(Path::new("octopii.toml"));
/// let mut settings = Settings::load(file)?;
/// settings.client.max_response = 64 << 20;
/// let node = OctopiiNode::builder(Config::load(file)?).settings(settings).start(&runtime).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Settings {
    /// Address at which the other members reach this node, such as a host name or a forwarded port. The node joins
    /// or forms its cluster with it. If the membership contains another address, the node moves itself.
    ///
    /// Default: the address in [`Config::members`], or the IP address that a joining node calls from.
    pub advertise: Option<Address>,
    /// Whether the node must never form a cluster, even with [`Config::members`]. Without a join token, it then does not
    /// start on a new data directory. Set it in a service, once the cluster exists. Default: false.
    pub no_form: bool,
    /// Limits and retry policy of [`OctopiiNode::rpc`](crate::OctopiiNode::rpc). Consensus does not use them.
    pub client: ClientOptions,
    /// Datagram size, congestion control and timeouts of connections.
    pub endpoint: EndpointSettings,
}

/// Settings of connections. `None`, the default of each field, keeps the value of the
/// [profile](Config::profile).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointSettings {
    /// Largest UDP payload that path MTU discovery tries, from 1,200 to 65,000 bytes. Use 8,952 on both sides
    /// for jumbo frames of 9,000 bytes.
    pub mtu: Option<u16>,
    /// Congestion control algorithm.
    pub congestion: Option<Congestion>,
    /// Timeout of a dial. At least 100 ms.
    pub connect_timeout: Option<Duration>,
    /// Interval of pings on a connection without other traffic. At least 10 ms, and less than `idle_timeout`.
    pub keep_alive: Option<Duration>,
    /// Time without packets from the peer after which a connection is lost. The lower value of both sides
    /// applies. At least 100 ms.
    pub idle_timeout: Option<Duration>,
    /// Closes a connection after this time without open streams. At least 100 ms. With every profile,
    /// connections stay open.
    pub close_unused: Option<Duration>,
}

impl Settings {
    /// Reads the settings from the same TOML file as [`Config::load`]. Without a file, returns the defaults.
    /// Both functions check the whole file.
    ///
    /// Keys of the file:
    ///
    /// - `advertise`, `no_form`: like the fields.
    /// - `[client]`: `max_response` and `lanes` of [`ClientOptions`].
    /// - `[client.retry]`: the fields of [`RetryPolicy`](crate::rpc::RetryPolicy).
    /// - `[endpoint]`: the fields of [`EndpointSettings`]. `congestion` is `"cubic"` or `"new-reno"`.
    pub fn load(file: Option<&Path>) -> Result<Self, ConfigError> {
        Config::default().apply_file(file)
    }

    /// Takes the settings out of a parsed file. An error begins with the key.
    pub(super) fn read(file: &File) -> Result<Self, String> {
        Ok(Self {
            advertise: file.advertise.clone(),
            no_form: file.no_form,
            client: file.client.read()?,
            endpoint: file.endpoint.read()?,
        })
    }
}

impl EndpointSettings {
    /// Returns `options` with these settings. Fails if connections cannot work with the result.
    pub(crate) fn apply(&self, mut options: EndpointOptions) -> Result<EndpointOptions, String> {
        /// Longer times would overflow the timers of a connection.
        const MOST: Duration = Duration::from_secs(365 * 24 * 3600);
        if self.mtu.is_some_and(|mtu| !(1_200..=65_000).contains(&mtu)) {
            return Err("endpoint.mtu: must be between 1200 and 65000 bytes".to_owned());
        }
        for (name, time, least) in [
            ("connect_timeout", self.connect_timeout, 100),
            ("keep_alive", self.keep_alive, 10),
            ("idle_timeout", self.idle_timeout, 100),
            ("close_unused", self.close_unused, 100),
        ] {
            if time.is_some_and(|time| !(Duration::from_millis(least)..=MOST).contains(&time)) {
                return Err(format!("endpoint.{name}: must be between {least}ms and a year"));
            }
        }
        options.mtu = self.mtu.or(options.mtu);
        options.close_unused = self.close_unused.or(options.close_unused);
        set(&mut options.congestion, self.congestion);
        set(&mut options.connect_timeout, self.connect_timeout);
        set(&mut options.keep_alive, self.keep_alive);
        set(&mut options.idle_timeout, self.idle_timeout);
        if options.keep_alive >= options.idle_timeout {
            return Err(format!(
                "endpoint.keep_alive: {:?} must be less than the idle_timeout of {:?}, or quiet connections are lost",
                options.keep_alive, options.idle_timeout
            ));
        }
        Ok(options)
    }
}

/// The table `[client]`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClientFile {
    max_response: Option<u32>,
    lanes: Option<bool>,
    #[serde(default)]
    retry: RetryFile,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RetryFile {
    max_attempts: Option<u32>,
    initial_backoff: Option<String>,
    max_backoff: Option<String>,
    budget: Option<u32>,
    deposit: Option<f64>,
    refill_per_second: Option<f64>,
}

impl ClientFile {
    fn read(&self) -> Result<ClientOptions, String> {
        let mut options = ClientOptions::default();
        // The node's own calls, such as those for a certificate, must still work.
        if self.max_response.is_some_and(|bytes| bytes < 16 << 10) {
            return Err("client.max_response: must be at least 16384 bytes".to_owned());
        }
        set(&mut options.max_response, self.max_response.map(|bytes| bytes as usize));
        set(&mut options.lanes, self.lanes);
        let (file, retry) = (&self.retry, &mut options.retry);
        if file.max_attempts == Some(0) {
            return Err("client.retry.max_attempts: must be at least 1, which disables retries".to_owned());
        }
        set(&mut retry.max_attempts, file.max_attempts);
        set(&mut retry.initial_backoff, duration("client.retry.initial_backoff", &file.initial_backoff)?);
        set(&mut retry.max_backoff, duration("client.retry.max_backoff", &file.max_backoff)?);
        set(&mut retry.budget, file.budget);
        for (name, value, field) in [
            ("deposit", file.deposit, &mut retry.deposit),
            ("refill_per_second", file.refill_per_second, &mut retry.refill_per_second),
        ] {
            if value.is_some_and(|value| !(0.0..=f64::MAX).contains(&value)) {
                return Err(format!("client.retry.{name}: must be a finite number of at least 0"));
            }
            set(field, value);
        }
        Ok(options)
    }
}

/// The table `[endpoint]`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EndpointFile {
    mtu: Option<u16>,
    congestion: Option<String>,
    connect_timeout: Option<String>,
    keep_alive: Option<String>,
    idle_timeout: Option<String>,
    close_unused: Option<String>,
}

impl EndpointFile {
    fn read(&self) -> Result<EndpointSettings, String> {
        let congestion = match self.congestion.as_deref() {
            None => None,
            Some("cubic") => Some(Congestion::Cubic),
            Some("new-reno") => Some(Congestion::NewReno),
            Some(other) => {
                return Err(format!("endpoint.congestion: {other:?}: use \"cubic\" or \"new-reno\""));
            }
        };
        Ok(EndpointSettings {
            mtu: self.mtu,
            congestion,
            connect_timeout: duration("endpoint.connect_timeout", &self.connect_timeout)?,
            keep_alive: duration("endpoint.keep_alive", &self.keep_alive)?,
            idle_timeout: duration("endpoint.idle_timeout", &self.idle_timeout)?,
            close_unused: duration("endpoint.close_unused", &self.close_unused)?,
        })
    }
}

fn duration(key: &str, text: &Option<String>) -> Result<Option<Duration>, String> {
    text.as_deref().map(|text| parse_duration(text).ok_or_else(|| not_a_duration(key, text))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Settings, ConfigError> {
        Config::default().apply_toml(text, "octopii.toml")
    }

    #[test]
    fn every_setting_reaches_its_option() {
        let text = r#"
            advertise = "node-2.example.com:4701"
            no_form = true
            [client]
            max_response = 70000
            lanes = false
            [client.retry]
            max_attempts = 2
            initial_backoff = "3ms"
            max_backoff = "4s"
            budget = 5
            deposit = 0.5
            refill_per_second = 7
            [endpoint]
            mtu = 8952
            congestion = "new-reno"
            connect_timeout = "1s"
            keep_alive = "20s"
            idle_timeout = "30s"
            close_unused = "4m"
        "#;
        let settings = read(text).expect("valid");
        assert_eq!((settings.advertise, settings.no_form), ("node-2.example.com:4701".parse().ok(), true));
        let ClientOptions { max_response, lanes, retry } = settings.client;
        assert_eq!((max_response, lanes, retry.max_attempts, retry.budget), (70_000, false, 2, 5));
        assert_eq!((retry.initial_backoff.as_millis(), retry.max_backoff.as_secs()), (3, 4));
        assert_eq!((retry.deposit, retry.refill_per_second), (0.5, 7.0));
        let options = settings.endpoint.apply(EndpointOptions::default()).expect("valid");
        assert_eq!((options.mtu, options.congestion), (Some(8952), Congestion::NewReno));
        let times = [options.connect_timeout, options.keep_alive, options.idle_timeout];
        assert_eq!(times.map(|time| time.as_secs()), [1, 20, 30]);
        assert_eq!(options.close_unused, Some(Duration::from_secs(240)));
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, expected) in [
            ("[client]\nmax_respons = 1", "max_respons"),
            ("[client]\nmax_response = 1", "client.max_response"),
            ("[client.retry]\nmax_attempts = 0", "client.retry.max_attempts"),
            ("[client.retry]\ndeposit = nan", "client.retry.deposit"),
            ("[client.retry]\nmax_backoff = \"long\"", "client.retry.max_backoff"),
            ("[endpoint]\nmtu = 500", "endpoint.mtu"),
            ("[endpoint]\ncongestion = \"bbr\"", "new-reno"),
            ("[endpoint]\nkeep_alive = \"0s\"", "endpoint.keep_alive"),
            ("[endpoint]\nidle_timeout = \"99999999h\"", "endpoint.idle_timeout"),
            ("[endpoint]\nkeep_alive = \"20s\"", "less than the idle_timeout of 10s"),
        ] {
            let error = read(text).expect_err(text).to_string();
            assert!(error.contains(expected) && error.contains("octopii.toml"), "{error}");
        }
        read("profile = \"wan\"\n[endpoint]\nkeep_alive = \"20s\"").expect("the profile waits 30 s");
    }
}
