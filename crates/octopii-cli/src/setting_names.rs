//! Names the setting behind an error of a start. The libraries know only its value, such as a path.

use std::fmt::Display;
use std::path::Path;

use octopii::identity::JoinClusterError;
use octopii::network::BindError;
use octopii::{Config, DataDirError, HttpSettings, IdentitySource, StartError};
use octopii_http::HttpError;

use crate::exit::Failure;

/// Returns the failure of a node with this configuration.
pub(crate) fn of_node(error: &StartError, config: &Config) -> Failure {
    match error {
        StartError::DataDir(cause) | StartError::Join(JoinClusterError::DataDir(cause)) => {
            match cause {
                DataDirError::Io { path, .. }
                | DataDirError::Identity { path, .. }
                | DataDirError::WrongFile { path, .. }
                | DataDirError::OtherAuthority { path } => {
                    of_path(error, path, &node_paths(config))
                }
                _ => Failure::failed(error),
            }
        }
        StartError::Share { path, .. } => {
            of_path(error, path, &[PathSetting::new("share", Some(path))])
        }
        StartError::Bind(BindError::ForeignAddress(_)) => named(error, "bind"),
        _ => Failure::failed(error),
    }
}

/// Returns the failure of an HTTP port with these settings.
pub(crate) fn of_http(error: &HttpError, http: &HttpSettings) -> Failure {
    let paths = [
        PathSetting::new("http.certificate", http.certificate.as_deref()),
        PathSetting::new("http.key", http.key.as_deref()),
        PathSetting::new("http.token_file", http.token_file.as_deref()),
    ];
    match error {
        HttpError::File { path, .. } => of_path(error, path, &paths),
        HttpError::Listen { .. } => named(error, "http.bind"),
        _ => Failure::failed(error),
    }
}

struct PathSetting<'a> {
    name: &'static str,
    path: Option<&'a Path>,
}

impl<'a> PathSetting<'a> {
    fn new(name: &'static str, path: Option<&'a Path>) -> Self {
        Self { name, path }
    }
}

fn node_paths(config: &Config) -> Vec<PathSetting<'_>> {
    let mut paths = vec![
        PathSetting::new("data_dir", Some(&config.data_dir)),
        PathSetting::new("authority", config.authority.as_deref()),
    ];
    match &config.identity {
        IdentitySource::File(path) => paths.push(PathSetting::new("identity", Some(path))),
        IdentitySource::External(files) => paths.extend([
            PathSetting::new("external_identity.certificate", Some(&files.certificate)),
            PathSetting::new("external_identity.key", Some(&files.key)),
            PathSetting::new("external_identity.roots", Some(&files.roots)),
        ]),
        _ => {}
    }
    paths
}

/// Several settings can have the same path, and most often the empty one.
fn of_path(error: &dyn Display, path: &Path, settings: &[PathSetting<'_>]) -> Failure {
    let names: Vec<_> =
        settings.iter().filter(|it| it.path == Some(path)).map(|it| it.name).collect();
    if names.is_empty() {
        Failure::failed(error)
    } else if path.as_os_str().is_empty() {
        Failure::failed(format!(
            "{} is empty: name a path, or remove the setting",
            names.join(" and ")
        ))
    } else {
        named(error, &names.join(" or "))
    }
}

fn named(error: &dyn Display, name: &str) -> Failure {
    Failure::failed(format!("{error} (setting {name})"))
}
