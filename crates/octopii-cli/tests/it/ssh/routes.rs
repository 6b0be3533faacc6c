//! Runs one test on each way to copy the directory `site`.

use super::*;

/// A scene with a way from `source` to `copy`.
pub(super) struct Route {
    pub(super) scene: Scene,
    pub(super) name: &'static str,
    source: &'static str,
    copy: &'static str,
    line: Vec<String>,
    _peer: Option<Running>,
}

impl Route {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        ["send", "get", "from", "peer"].into_iter().map(Self::new)
    }

    pub(super) fn new(name: &'static str) -> Self {
        let scene = Scene::empty(&["web1", "web2"]);
        let mut peer = None;
        let (source, copy, line) = match name {
            "send" => ("site", "hosts/web1/site", "send site web1:".to_owned()),
            "get" => ("hosts/web1/site", "site", "get web1:site ./".to_owned()),
            "from" => ("hosts/web2/site", "hosts/web1/site", "send --from web2 site web1:".into()),
            _ => {
                let address = crate::free_addresses(1)[0].to_string();
                let options = ["--bind", &address, "--existing", "replace", "--delete"];
                peer = Some(scene.home.start(&[&["recv", "inbox"][..], &options].concat()));
                ("site", "inbox/site", format!("send site {address}"))
            }
        };
        fs::create_dir_all(scene.path(source)).unwrap();
        let line = line.split(' ').map(str::to_owned).collect();
        Self { scene, name, source, copy, line, _peer: peer }
    }

    pub(super) fn source(&self, path: &str) -> PathBuf {
        self.scene.path(self.source).join(path)
    }

    pub(super) fn copy(&self, path: &str) -> PathBuf {
        self.scene.path(self.copy).join(path)
    }

    pub(super) fn run(&self, flags: &[&str]) -> Output {
        let line: Vec<_> = self.line.iter().map(String::as_str).collect();
        self.scene.run(&[&line, flags].concat())
    }
}
