//! Paths and errors as fields of JSON. Use the paths with `#[serde(flatten, with = "…")]`.
//!
//! A path that is not UTF-8 has its escaped text in `FIELD`, and its bytes in `FIELD_hex`.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use data_encoding::{DecodeError, HEXLOWER};
use octopii_transfer::display_path;

/// Declares the module for the two fields of one path.
macro_rules! path_fields {
    ($module:ident: $type:ty, $text:literal, $hex:literal $(, skip if $is_absent:literal)?) => {
        pub(crate) mod $module {
            use serde::de::Error;
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            use super::{MaybePath, PathBuf};

            #[derive(Serialize, Deserialize)]
            struct Fields {
                #[serde(rename = $text $(, skip_serializing_if = $is_absent)?)]
                text: Option<String>,
                #[serde(rename = $hex, skip_serializing_if = "Option::is_none")]
                hex: Option<String>,
            }

            pub(crate) fn serialize<S: Serializer>(path: &$type, to: S) -> Result<S::Ok, S::Error> {
                let text = path.get().map(super::text_of);
                let hex = path.get().and_then(super::hex_of);
                Fields { text, hex }.serialize(to)
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
                from: D,
            ) -> Result<$type, D::Error> {
                let Fields { text, hex } = Fields::deserialize(from)?;
                super::decode(text, hex).map(MaybePath::new).map_err(D::Error::custom)
            }
        }
    };
}

path_fields!(source: PathBuf, "source", "source_hex");
path_fields!(path: PathBuf, "path", "path_hex");
path_fields!(optional_path: Option<PathBuf>, "path", "path_hex", skip if "Option::is_none");
path_fields!(name: PathBuf, "name", "name_hex");
path_fields!(nullable_name: Option<PathBuf>, "name", "name_hex");

/// A path that can be optional.
trait MaybePath {
    fn new(path: Option<PathBuf>) -> Self;

    fn get(&self) -> Option<&Path>;
}

impl MaybePath for PathBuf {
    fn new(path: Option<PathBuf>) -> Self {
        path.unwrap_or_default()
    }

    fn get(&self) -> Option<&Path> {
        Some(self)
    }
}

impl MaybePath for Option<PathBuf> {
    fn new(path: Option<PathBuf>) -> Self {
        path
    }

    fn get(&self) -> Option<&Path> {
        self.as_deref()
    }
}

fn text_of(path: &Path) -> String {
    path.to_str().map_or_else(|| display_path(path), str::to_owned)
}

fn hex_of(path: &Path) -> Option<String> {
    path.to_str().is_none().then(|| HEXLOWER.encode(path.as_os_str().as_bytes()))
}

fn decode(text: Option<String>, hex: Option<String>) -> Result<Option<PathBuf>, DecodeError> {
    match hex {
        Some(hex) => Ok(Some(OsString::from_vec(HEXLOWER.decode(hex.as_bytes())?).into())),
        None => Ok(text.map(PathBuf::from)),
    }
}

/// An error as its message.
pub(crate) mod message {
    use octopii_ssh::internal::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        error: &Option<Error>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        error.as_ref().map(Error::to_string).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Error>, D::Error> {
        Ok(Option::<String>::deserialize(from)?.map(Error::failed))
    }
}
