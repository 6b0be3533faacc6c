//! Tests of [`octopii_vfs::RealVfs`] against the contracts of the traits.

use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use octopii_vfs::{FileKind, OpenMode, RealVfs, Vfs};

#[test]
fn unwritten_ranges_read_as_zeroes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
    assert!(file.is_empty().unwrap());
    file.write_all_at(b"late", 6).unwrap();
    file.write_all_at(b"soon", 0).unwrap();
    file.sync_data().unwrap();
    let mut buf = [1; 10];
    file.read_exact_at(&mut buf, 0).unwrap();
    assert_eq!(&buf, b"soon\0\0late");
    assert_eq!(file.read_exact_at(&mut buf, 1).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(file.read_at(&mut buf, 100).unwrap(), 0);
    file.set_len(3).unwrap();
    file.set_len(5).unwrap();
    file.read_exact_at(&mut buf[..5], 0).unwrap();
    assert_eq!(&buf[..5], b"soo\0\0");
}

#[test]
fn secrets_must_be_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    octopii_vfs::internal::write_file_durable(&RealVfs, &path, b"secret").unwrap();
    let read =
        || octopii_vfs::internal::read_private_file(&RealVfs, &path, 100).map_err(|e| e.kind());
    assert_eq!(read().unwrap(), b"secret");
    for mode in [0o644, 0o660, 0o602, 0o601] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(read(), Err(ErrorKind::PermissionDenied), "{mode:o}");
    }
}

/// Only root can give a file away, and only root can read it afterwards.
#[test]
#[ignore = "needs root: just system-tests"]
fn secret_of_another_user_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    octopii_vfs::internal::write_file_durable(&RealVfs, &path, b"secret").unwrap();
    let read =
        || octopii_vfs::internal::read_private_file(&RealVfs, &path, 100).map_err(|e| e.kind());
    assert_eq!(read().unwrap(), b"secret");
    std::os::unix::fs::chown(&path, Some(54_321), None).unwrap();
    assert_eq!(read(), Err(ErrorKind::PermissionDenied));
}

/// Uncached writes of any alignment, over cached and uncached pages, change exactly the bytes that
/// they cover.
#[test]
fn uncached_writes_are_visible_to_reads() {
    const PAGE: usize = 4096;
    let dir = tempfile::tempdir().unwrap();
    let file = RealVfs.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
    let len = 96 * PAGE;
    let mut expected = vec![7; len + PAGE];
    file.write_all_at(&expected, 0).unwrap();
    let buffer: Vec<u8> = (0..len + 2 * PAGE).map(|i| (i % 251) as u8).collect();
    let aligned = buffer.as_ptr().align_offset(PAGE);
    for (memory, offset, n) in [
        (aligned, PAGE, 32 * PAGE),
        (aligned + 1, 40 * PAGE, 20 * PAGE),
        (aligned, 61 * PAGE + 5, PAGE),
        (aligned, 64 * PAGE, 20 * PAGE + 77),
        (aligned, 0, 0),
    ] {
        file.write_all_at_uncached(&buffer[memory..memory + n], offset as u64).unwrap();
        expected[offset..offset + n].copy_from_slice(&buffer[memory..memory + n]);
        let mut read = vec![0; expected.len()];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read == expected, "{n} bytes from {memory} at {offset}");
    }
    file.write_all_at_uncached(&buffer[aligned..aligned + 8 * PAGE], expected.len() as u64)
        .unwrap();
    assert_eq!(file.len().unwrap(), (expected.len() + 8 * PAGE) as u64);
}

/// An uncached write leaves nothing in the page cache, so a read needs the disk.
#[test]
#[ignore = "needs a disk: just system-tests"]
fn uncached_writes_bypass_the_page_cache() {
    const LEN: usize = 64 << 10;
    let dir = tempfile::tempdir().unwrap();
    let buffer = vec![7; LEN + 4096];
    let aligned = buffer.as_ptr().align_offset(4096);
    let data = &buffer[aligned..aligned + LEN];
    let bytes_from_disks = || -> usize {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        let counter = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
        counter.unwrap().parse().unwrap()
    };
    let needs_disk = |file: &dyn octopii_vfs::VfsFile| {
        let before = bytes_from_disks();
        file.read_exact_at(&mut vec![0; LEN], 0).unwrap();
        bytes_from_disks() - before >= LEN
    };

    let file = RealVfs.open(&dir.path().join("cached"), OpenMode::CreateNew).unwrap();
    file.write_all_at(data, 0).unwrap();
    assert!(!needs_disk(&*file));

    let file = RealVfs.open(&dir.path().join("uncached"), OpenMode::CreateNew).unwrap();
    file.write_all_at_uncached(data, 0).unwrap();
    assert!(needs_disk(&*file));
}

#[test]
fn version_changes_with_the_content() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
    file.write_all_at(b"one", 0).unwrap();
    let before = file.version().unwrap();
    assert_eq!(file.version().unwrap(), before);
    assert_eq!(before.len, 3);
    let metadata = std::fs::metadata(&path).unwrap();
    assert_eq!((before.device, before.inode), (metadata.dev(), metadata.ino()));
    // The kernel updates file times only every few milliseconds.
    std::thread::park_timeout(std::time::Duration::from_millis(50));
    file.write_all_at(b"two", 0).unwrap();
    let hidden = std::fs::File::options().write(true).open(&path).unwrap();
    hidden.set_modified(metadata.modified().unwrap()).unwrap();
    let after = file.version().unwrap();
    assert_eq!((after.len, after.modified_ns), (before.len, before.modified_ns));
    assert_ne!(after.changed_ns, before.changed_ns);
}

#[test]
fn opening_never_truncates() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    for mode in [OpenMode::Read, OpenMode::ReadWrite] {
        assert_eq!(RealVfs.open(&path, mode).unwrap_err().kind(), ErrorKind::NotFound);
    }
    RealVfs.open(&path, OpenMode::CreateNew).unwrap().write_all_at(b"kept", 0).unwrap();
    assert_eq!(
        RealVfs.open(&path, OpenMode::CreateNew).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    assert_eq!(RealVfs.open(&path, OpenMode::ReadWrite).unwrap().len().unwrap(), 4);
    let read_only = RealVfs.open(&path, OpenMode::Read).unwrap();
    assert!(read_only.write_all_at(b"x", 0).is_err());
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn creating_does_not_follow_a_symbolic_link() {
    let dir = tempfile::tempdir().unwrap();
    symlink(dir.path().join("target"), dir.path().join("link")).unwrap();
    let opened = RealVfs.open(&dir.path().join("link"), OpenMode::CreateNew);
    assert_eq!(opened.unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert!(!dir.path().join("target").exists());
    assert_eq!(RealVfs.metadata(&dir.path().join("link")).unwrap().kind, FileKind::Other);
}

#[test]
fn rename_replaces_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    for (path, content) in [(&a, b"a"), (&b, b"b")] {
        RealVfs.open(path, OpenMode::CreateNew).unwrap().write_all_at(content, 0).unwrap();
    }
    assert_eq!(RealVfs.rename_no_replace(&a, &b).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(octopii_vfs::internal::read_file(&RealVfs, &b, 9).unwrap(), b"b");
    RealVfs.rename(&a, &b).unwrap();
    assert_eq!(octopii_vfs::internal::read_file(&RealVfs, &b, 9).unwrap(), b"a");
    RealVfs.rename_no_replace(&b, &a).unwrap();
    RealVfs.sync_dir(dir.path()).unwrap();
    assert_eq!(RealVfs.metadata(&b).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn directories_are_listed_in_order() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["c", "a", "b"] {
        RealVfs
            .open(&dir.path().join(name), OpenMode::CreateNew)
            .unwrap()
            .write_all_at(&[0; 7], 0)
            .unwrap();
    }
    RealVfs.create_dir_all(&dir.path().join("d/e")).unwrap();
    let found = RealVfs.read_dir(dir.path()).unwrap();
    let names: Vec<_> =
        found.iter().map(|e| (e.name.to_str().unwrap(), e.metadata.kind, e.metadata.len)).collect();
    assert_eq!(
        names,
        [
            ("a", FileKind::File, 7),
            ("b", FileKind::File, 7),
            ("c", FileKind::File, 7),
            ("d", FileKind::Directory, 0)
        ]
    );
    RealVfs.remove_file(&dir.path().join("b")).unwrap();
    assert_eq!(RealVfs.read_dir(dir.path()).unwrap().len(), 3);
    assert_eq!(RealVfs.read_dir(&dir.path().join("none")).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn lock_is_exclusive_until_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    let guard = RealVfs.lock(&path).unwrap();
    assert_eq!(RealVfs.lock(&path).unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(guard);
    RealVfs.lock(&path).unwrap();
}

#[test]
fn allocation_keeps_the_length() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
    file.allocate(1 << 20).unwrap();
    assert_eq!(file.len().unwrap(), 0);
    let reserved = std::fs::metadata(&path).unwrap().blocks() * 512;
    assert!(reserved == 0 || reserved >= 1 << 20, "{reserved}");
    assert!(RealVfs.free_space(dir.path()).unwrap() > 0);
}

/// File systems report holes in whole blocks. A reported hole must really be one.
#[test]
fn reports_and_punches_holes() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
    assert_eq!(file.next_data_range(0).unwrap(), None, "there is nothing");
    file.punch_hole(0, 100).unwrap();
    assert_eq!(file.len().unwrap(), 0);
    file.set_len(16 * MIB).unwrap();
    for at in [2, 3, 10] {
        file.write_all_at(&vec![7; MIB as usize], at * MIB).unwrap();
    }
    let stretches = || {
        let (mut at, mut found) = (0, Vec::new());
        while let Some(stretch) = file.next_data_range(at).unwrap() {
            at = stretch.end;
            found.push((stretch.start / MIB, stretch.end / MIB));
        }
        found
    };
    assert_eq!(stretches(), [(2, 4), (10, 11)]);
    assert_eq!(file.next_data_range(3 * MIB).unwrap(), Some(3 * MIB..4 * MIB), "from there on");
    for (offset, nothing) in
        [(11 * MIB, "a hole to the end"), (16 * MIB, "the end"), (u64::MAX, "beyond it")]
    {
        assert_eq!(file.next_data_range(offset).unwrap(), None, "{nothing}");
    }
    let before = file.allocated_bytes().unwrap();
    assert!((3 * MIB..4 * MIB).contains(&before), "{before}");
    // The range includes space that is reserved but not written.
    file.allocate(20 * MIB).unwrap();
    file.punch_hole(2 * MIB + 100, 2 * MIB - 200).unwrap();
    file.punch_hole(4 * MIB, u64::MAX).unwrap();
    let mut read = vec![1; 2 * MIB as usize];
    file.read_exact_at(&mut read, 2 * MIB).unwrap();
    assert!(
        read[..100].iter().chain(&read[read.len() - 100..]).all(|byte| *byte == 7),
        "not beyond the requested range"
    );
    assert!(read[100..read.len() - 100].iter().all(|byte| *byte == 0));
    read.truncate(MIB as usize);
    file.read_exact_at(&mut read, 10 * MIB).unwrap();
    assert!(read.iter().all(|byte| *byte == 0));
    assert_eq!(file.len().unwrap(), 16 * MIB);
    file.set_len(16 * MIB).unwrap();
    assert!(file.allocated_bytes().unwrap() < 3 * MIB, "{}", file.allocated_bytes().unwrap());
    let read_only = RealVfs.open(&path, OpenMode::Read).unwrap();
    assert!(read_only.punch_hole(0, 1).is_err());
}

/// The default methods of [`octopii_vfs::VfsFile`] work on a file system without holes.
#[test]
fn default_punch_hole_writes_zeroes() {
    #[derive(Debug)]
    struct Plain(octopii_vfs::FileHandle);
    impl octopii_vfs::VfsFile for Plain {
        fn read_at(&self, buf: &mut [u8], offset: u64) -> std::io::Result<usize> {
            self.0.read_at(buf, offset)
        }
        fn write_all_at(&self, data: &[u8], offset: u64) -> std::io::Result<()> {
            self.0.write_all_at(data, offset)
        }
        fn len(&self) -> std::io::Result<u64> {
            self.0.len()
        }
        fn set_len(&self, len: u64) -> std::io::Result<()> {
            self.0.set_len(len)
        }
        fn allocate(&self, len: u64) -> std::io::Result<()> {
            self.0.allocate(len)
        }
        fn sync_data(&self) -> std::io::Result<()> {
            self.0.sync_data()
        }
    }
    use octopii_vfs::VfsFile as _;
    const LEN: usize = 200_000;
    let dir = tempfile::tempdir().unwrap();
    let file = Plain(RealVfs.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap());
    assert_eq!(file.next_data_range(0).unwrap(), None);
    file.write_all_at(&[7; LEN], 0).unwrap();
    assert_eq!(
        (file.allocated_bytes().unwrap(), file.next_data_range(9).unwrap()),
        (LEN as u64, Some(9..LEN as u64))
    );
    assert_eq!(file.next_data_range(LEN as u64).unwrap(), None);
    file.punch_hole(10, 150_000).unwrap();
    file.punch_hole(LEN as u64 - 5, u64::MAX).unwrap();
    file.punch_hole(LEN as u64 + 5, 10).unwrap();
    let mut expected = vec![7; LEN];
    expected[10..150_010].fill(0);
    expected[LEN - 5..].fill(0);
    let mut read = vec![1; LEN];
    file.read_exact_at(&mut read, 0).unwrap();
    assert!(read == expected && file.len().unwrap() == LEN as u64);
}

/// A layer forwards every method that it does not override, including the optional ones.
#[test]
fn layer_forwards_methods_it_does_not_override() {
    #[derive(Debug)]
    struct Reading(&'static [u8]);
    impl octopii_vfs::VfsLayer for Reading {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }
        fn open(
            &self,
            path: &std::path::Path,
            mode: OpenMode,
        ) -> std::io::Result<octopii_vfs::FileHandle> {
            Ok(std::sync::Arc::new(Read(RealVfs.open(path, mode)?, self.0)))
        }
    }
    #[derive(Debug)]
    struct Read(octopii_vfs::FileHandle, &'static [u8]);
    impl octopii_vfs::FileLayer for Read {
        fn inner(&self) -> &dyn octopii_vfs::VfsFile {
            &*self.0
        }
        fn read_at(&self, buf: &mut [u8], _: u64) -> std::io::Result<usize> {
            buf[..self.1.len()].copy_from_slice(self.1);
            Ok(self.1.len())
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    let vfs: Box<dyn Vfs> = Box::new(Reading(b"other"));
    let file = vfs.open(&a, OpenMode::CreateNew).unwrap();
    file.write_all_at(b"12345", 0).unwrap();
    file.write_all_at_uncached(b"67890", 5).unwrap();
    let mut read = [0; 10];
    file.read_exact_at(&mut read, 0).unwrap();
    assert_eq!(&read, b"otherother");
    assert_eq!(octopii_vfs::internal::read_file(&RealVfs, &a, 99).unwrap(), b"1234567890");
    let real = RealVfs.open(&a, OpenMode::Read).unwrap();
    assert_eq!(file.version().unwrap(), real.version().unwrap());
    assert_eq!((file.len().unwrap(), file.modified().unwrap()), (10, real.modified().unwrap()));
    assert_eq!(file.allocated_bytes().unwrap(), real.allocated_bytes().unwrap());
    file.punch_hole(2, 3).unwrap();
    file.set_attributes(0o640, None).unwrap();
    assert_eq!(octopii_vfs::internal::read_file(&RealVfs, &a, 99).unwrap(), b"12\x00\x00\x0067890");
    assert_eq!(std::fs::metadata(&a).unwrap().permissions().mode() & 0o777, 0o640);
    file.set_len(1 << 20).unwrap();
    assert_eq!(file.next_data_range(0).unwrap(), real.next_data_range(0).unwrap());
    vfs.rename_no_replace(&a, &b).unwrap();
    assert_eq!(vfs.open_dir(dir.path()).unwrap().names(std::path::Path::new("")).unwrap(), ["b"]);
    assert_eq!(vfs.metadata(&b).unwrap(), RealVfs.metadata(&b).unwrap());
    assert_eq!(vfs.canonicalize(&b).unwrap(), RealVfs.canonicalize(&b).unwrap());
    vfs.lock(&b).unwrap();
    vfs.remove_file(&b).unwrap();
    assert!(vfs.read_dir(dir.path()).unwrap().is_empty());
}

/// `sync_data` alone leaves owner, mode and time in memory. A layer that knows only that call must
/// still see the sync.
#[test]
fn layer_does_not_weaken_a_full_sync() {
    use octopii_vfs::{FileHandle, FileLayer, VfsFile};
    type Calls = std::sync::Arc<std::sync::Mutex<Vec<&'static str>>>;
    #[derive(Debug)]
    struct Lower(FileHandle, Calls);
    impl FileLayer for Lower {
        fn inner(&self) -> &dyn VfsFile {
            &*self.0
        }
        fn sync_all(&self) -> std::io::Result<()> {
            self.1.lock().unwrap().push("all of the lower layer");
            Ok(())
        }
    }
    #[derive(Debug)]
    struct Upper(Lower);
    impl FileLayer for Upper {
        fn inner(&self) -> &dyn VfsFile {
            &self.0
        }
        fn sync_data(&self) -> std::io::Result<()> {
            self.0.1.lock().unwrap().push("data of the upper layer");
            Ok(())
        }
    }
    let (dir, calls) = (tempfile::tempdir().unwrap(), Calls::default());
    let file = RealVfs.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
    VfsFile::sync_all(&Upper(Lower(file, calls.clone()))).unwrap();
    assert_eq!(*calls.lock().unwrap(), ["data of the upper layer", "all of the lower layer"]);
}

/// Each child process has the descriptor of the lock from `fork` until `exec`.
#[test]
fn dropped_lock_is_free_while_the_process_starts_programs() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    let failures = std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            for _ in 0..100 {
                assert!(std::process::Command::new("true").status().unwrap().success());
            }
        });
        let attempts =
            std::iter::from_fn(|| (!starting.is_finished()).then(|| RealVfs.lock(&path)));
        attempts.filter(Result::is_err).count()
    });
    assert_eq!(failures, 0);
}
