//! Store for the simulator, which cannot run the threads and files of fjall.
//!
//! Each write replaces one file on the simulated disk. After a crash, a write is therefore complete
//! or absent, as in the real store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::Vfs;
use octopii_vfs::internal::{read_file, write_file_durable};
use serde_bytes::ByteBuf;

use super::{Entries, HEADER_KEY, Store, StoreChanges, StoreKey, StoreView};
use crate::protocol::wire;

pub(crate) struct SimulatedStore {
    vfs: Arc<dyn Vfs>,
    path: PathBuf,
    content: StoreChanges,
    staged: StoreChanges,
}

impl SimulatedStore {
    pub(crate) fn open(vfs: Arc<dyn Vfs>, path: &Path) -> io::Result<Self> {
        let entries: Vec<(ByteBuf, ByteBuf)> = match read_file(&*vfs, path, 1 << 30) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => wire::decode(&read?)?,
        };
        let bytes = |buffer: ByteBuf| Bytes::from(buffer.into_vec());
        let content = entries
            .into_iter()
            .map(|(key, value)| (StoreKey::new(&key), Some(bytes(value))))
            .collect();
        Ok(Self { vfs, path: path.to_owned(), content, staged: StoreChanges::new() })
    }

    fn write(&mut self, content: StoreChanges) -> io::Result<()> {
        let bytes = serde_bytes::Bytes::new;
        let entries: Vec<_> = content
            .iter()
            .filter_map(|(key, value)| Some((bytes(key), bytes(value.as_ref()?))))
            .collect();
        write_file_durable(&*self.vfs, &self.path, &wire::encode(&entries))?;
        self.content = content;
        Ok(())
    }
}

impl Store for SimulatedStore {
    fn view(&self) -> Arc<dyn StoreView> {
        Arc::new(self.content.clone())
    }

    fn apply(&mut self, changes: &StoreChanges) -> io::Result<()> {
        let mut content = self.content.clone();
        content.extend(changes.clone());
        self.write(content)
    }

    fn stage(&mut self, entries: Entries<'_>) -> io::Result<()> {
        for entry in entries {
            let (key, value) = entry?;
            self.staged.insert(StoreKey::new(&key), Some(value));
        }
        Ok(())
    }

    fn commit_staged(&mut self, header: Bytes) -> io::Result<()> {
        self.write(self.staged.update(HEADER_KEY.into(), Some(header)))?;
        self.discard_staged()
    }

    fn discard_staged(&mut self) -> io::Result<()> {
        self.staged.clear();
        Ok(())
    }
}
