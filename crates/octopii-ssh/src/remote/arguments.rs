//! The arguments with which the script starts a program on a host. `formats/ssh.md` lists them.

use std::ffi::OsString;
use std::path::PathBuf;

use octopii_transfer::Digest;

use crate::error::Error;
use crate::protocol::message::{OTHER_VERSION_EXIT, VERSION};

/// What the script asks of a program.
#[derive(Debug, PartialEq, Eq)]
pub enum RemoteRequest {
    /// To confirm its version.
    Probe,
    /// To check and sync an uploaded file, and then to confirm its version.
    Verify {
        /// The program itself, or one of its libraries.
        file: PathBuf,
        /// What the command has sent.
        sha256: Digest,
    },
    /// To serve the command.
    Serve {
        /// The temporary copy of the program, which it removes first.
        unlink: Option<PathBuf>,
    },
}

impl RemoteRequest {
    /// Reads the arguments after the name of the program. Fails unless they come from a command of
    /// this version.
    pub fn parse(arguments: &[OsString]) -> Result<Self, Error> {
        let words: Vec<_> = arguments.iter().map(|word| word.to_str()).collect();
        let misuse = || {
            Error::usage(format!(
                "Octopii {VERSION} starts this part of itself on ssh hosts, and it has no other \
                 use: run `octopii --help`"
            ))
        };
        let [Some("remote"), Some(version), options @ ..] = &words[..] else {
            return Err(misuse());
        };
        if *version != VERSION {
            let mismatch = Error::failed(format!(
                "this host has Octopii {VERSION}, and the command has another version: use the \
                 same version on both machines"
            ));
            return Err(mismatch.with_code(OTHER_VERSION_EXIT));
        }

        // A path need not be UTF-8, and is always the last word.
        let path = || PathBuf::from(&arguments[arguments.len() - 1]);
        match options {
            [] => Ok(Self::Serve { unlink: None }),
            [Some("--unlink"), _] => Ok(Self::Serve { unlink: Some(path()) }),
            [Some("--probe")] => Ok(Self::Probe),
            [Some("--probe"), Some("--sha256"), Some(hex), Some("--file"), _] => {
                Ok(Self::Verify { file: path(), sha256: hex.parse().map_err(|_| misuse())? })
            }
            _ => Err(misuse()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn path_need_not_be_text() {
        let path = OsString::from_vec(b"/tmp/\xff/octopii".to_vec());
        let arguments = ["remote".into(), VERSION.into(), "--unlink".into(), path.clone()];
        let request = RemoteRequest::parse(&arguments).unwrap();
        assert_eq!(request, RemoteRequest::Serve { unlink: Some(path.into()) });
    }

    #[test]
    fn other_words_are_a_mistake() {
        for line in
            ["", "--help", "remote", "remote V --unlink", "remote V --probe --sha256 0 --file a"]
        {
            let line = line.replace('V', VERSION);
            let arguments: Vec<_> = line.split_whitespace().map(OsString::from).collect();
            assert_eq!(RemoteRequest::parse(&arguments).unwrap_err().kind(), ErrorKind::Usage);
        }
    }
}
