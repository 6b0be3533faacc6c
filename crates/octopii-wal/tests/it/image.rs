//! A real file system for power cuts. The tests of the store in `octopii-raft` include this file
//! too.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// An ext4 image that can lose its power.
pub(crate) struct Image {
    file: PathBuf,
    mount: PathBuf,
    mounted: bool,
    _scratch: tempfile::TempDir,
}

impl Image {
    pub(crate) fn new() -> Self {
        assert!(
            rustix::process::geteuid().is_root(),
            "power cuts need root, to mount a file system of their own: run `just power-cuts` as root"
        );
        let scratch = tempfile::tempdir().unwrap();
        let (file, mount) = (scratch.path().join("image"), scratch.path().join("mount"));
        File::create_new(&file).unwrap().set_len(512 << 20).unwrap();
        fs::create_dir(&mount).unwrap();
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&file));
        let mut image = Self { file, mount, mounted: false, _scratch: scratch };
        image.mount();
        image
    }

    /// Returns a directory for the test.
    pub(crate) fn dir(&self) -> PathBuf {
        self.mount.join("data")
    }

    /// Mounts the image. This replays the journal, as after a power cut.
    pub(crate) fn mount(&mut self) {
        run(Command::new("mount")
            .args(["-t", "ext4", "-o", "loop"])
            .arg(&self.file)
            .arg(&self.mount));
        self.mounted = true;
    }

    pub(crate) fn unmount(&mut self) {
        run(Command::new("umount").arg(&self.mount));
        self.mounted = false;
    }

    /// Cuts the power. Unsynced data is lost, and all later writes fail.
    pub(crate) fn cut(&self) {
        /// `EXT4_IOC_SHUTDOWN`.
        const SHUTDOWN: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(b'X', 125);
        /// `EXT4_GOING_FLAGS_NOLOGFLUSH`: do not write the journal.
        const WITHOUT_FLUSH: u32 = 2;
        let root = open(&self.mount);
        #[expect(unsafe_code, reason = "there is no safe call for a file system's own ioctl")]
        // SAFETY: the kernel reads one u32 from the pointer that `Setter` passes.
        unsafe {
            rustix::ioctl::ioctl(&root, rustix::ioctl::Setter::<SHUTDOWN, u32>::new(WITHOUT_FLUSH))
        }
        .unwrap();
    }

    pub(crate) fn restart(&mut self) {
        self.unmount();
        self.mount();
    }

    /// Checks the file system without changing it.
    pub(crate) fn check(&mut self) {
        self.unmount();
        run(Command::new("e2fsck").arg("-fn").arg(&self.file));
        self.mount();
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if self.mounted {
            // After a failed check a file may still be open. A lazy unmount detaches now and
            // finishes with the last open file.
            let _ = Command::new("umount").arg("-l").arg(&self.mount).status();
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "opens a directory for an ioctl")]
fn open(path: &Path) -> File {
    File::open(path).unwrap()
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|e| {
        panic!("{command:?}: {e}; `just power-cuts` installs what is missing (e2fsprogs, mount)")
    });
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&said));
}

/// Checks that a power cut loses unsynced data. Otherwise the tests would prove nothing.
pub(crate) fn assert_that_cuts_forget(image: &mut Image) {
    let write = |name: &str| {
        let mut file = File::create_new(image.mount.join(name)).unwrap();
        file.write_all(&[7; 100 << 10]).unwrap();
        file
    };
    write("synced").sync_all().unwrap();
    open(&image.mount).sync_all().unwrap();
    let unsynced = write("unsynced");
    image.cut();
    drop(unsynced);
    image.restart();
    let len = |name: &str| fs::metadata(image.mount.join(name)).map_or(0, |m| m.len());
    assert_eq!(len("synced"), 100 << 10, "the cut took synced data");
    assert_eq!(len("unsynced"), 0, "the cut left unsynced data");
}
