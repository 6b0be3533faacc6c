//! Power cuts and a full disk on a real ext4. fjall cannot run on the disk of the simulator.

#[path = "../../../../octopii-wal/tests/it/image.rs"]
mod image;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Buf;
use octopii_vfs::OpenMode;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::image::{Image, assert_that_cuts_forget};
use super::*;

/// Returns the changes of a write. Its header is its number.
fn changes(number: u64) -> StoreChanges {
    let mut random = StdRng::seed_from_u64(number);
    let change = |_| {
        let key = StoreKey::from(random.random_range(256..2000_u16).to_be_bytes());
        let value = Bytes::from(number.to_le_bytes().repeat(1 << random.random_range(0..12)));
        (key, random.random_bool(0.8).then_some(value))
    };
    (0..100)
        .map(change)
        .chain([(HEADER_KEY.into(), Some(number.to_le_bytes().to_vec().into()))])
        .collect()
}

/// Writes until the store fails. Some writes are followed by a replacement with the same content.
fn write_until_failure(mut store: LsmStore, acknowledged: &AtomicU64) -> io::Result<()> {
    loop {
        let number = acknowledged.load(Ordering::SeqCst) + 1;
        store.apply(&changes(number))?;
        acknowledged.store(number, Ordering::SeqCst);
        if number % 50 < 3 {
            for [start, end] in [[1, 4], [4, 255]] {
                store.stage(store.view().range([start].into(), [end].into()))?;
            }
            store.commit_staged(number.to_le_bytes().to_vec().into())?;
        }
    }
}

/// The content after all writes up to `number`.
#[derive(Default)]
struct ExpectedContent {
    content: StoreChanges,
    number: u64,
}

impl ExpectedContent {
    /// Opens the store, which must contain exactly the writes up to `acknowledged` or a later one.
    fn recover(&mut self, image: &Image, acknowledged: u64) -> LsmStore {
        let store = LsmStore::open(&image.dir(), 1 << 20).unwrap();
        let number =
            store.view().get(HEADER_KEY).unwrap().map_or(0, |mut header| header.get_u64_le());
        assert!(number >= acknowledged, "the store has {number} of {acknowledged} writes");
        self.content.extend((self.number + 1..=number).flat_map(changes));
        self.number = number;
        let all = |view: &dyn StoreView| view.range([0].into(), [255].into()).map(Result::unwrap);
        assert!(all(&*store.view()).eq(all(&self.content)), "wrong content after {number} writes");
        store
    }
}

#[test]
#[ignore = "needs root and mkfs.ext4: just power-cuts"]
fn store_survives_power_cuts_on_ext4() {
    let cuts: u64 = std::env::var("OCTOPII_CUTS").map_or(15, |n| n.parse().unwrap());
    let mut image = Image::new();
    let mut model = ExpectedContent::default();
    let mut random = StdRng::seed_from_u64(1);
    assert_that_cuts_forget(&mut image);
    let mut store = model.recover(&image, 0);
    for _ in 0..cuts {
        let acknowledged = AtomicU64::new(model.number);
        let before_cut = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_until_failure(store, &acknowledged));
            std::thread::park_timeout(Duration::from_millis(random.random_range(0..500)));
            assert!(!writer.is_finished(), "{:?}", writer.join());
            let before_cut = acknowledged.load(Ordering::SeqCst);
            image.cut();
            before_cut
        });
        image.restart();
        image.check();
        store = model.recover(&image, before_cut);
    }
    println!("{cuts} cuts during {} writes", model.number);
}

#[test]
#[ignore = "needs root and mkfs.ext4: just power-cuts"]
fn full_disk_does_not_damage_the_store() {
    let image = Image::new();
    let mut model = ExpectedContent::default();
    let mut store = model.recover(&image, 0);
    let filler = image.dir().with_file_name("filler");
    for room in (1..40).map(|step| step * 100_000) {
        let len = RealVfs.free_space(&image.dir()).unwrap() - room;
        RealVfs.open(&filler, OpenMode::CreateNew).unwrap().allocate(len).unwrap();
        let acknowledged = AtomicU64::new(model.number);
        let error = write_until_failure(store, &acknowledged).unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        RealVfs.remove_file(&filler).unwrap();
        store = model.recover(&image, acknowledged.into_inner());
    }
}

#[test]
#[ignore = "needs root and mkfs.ext4: just power-cuts"]
fn staged_entries_make_room_for_a_start_on_a_full_disk() {
    let image = Image::new();
    let mut store = LsmStore::open(&image.dir(), 1 << 20).unwrap();
    let entries = (1..=100_u8).map(|n| {
        let mut value = vec![0; 20_000];
        rand::fill(&mut value[..]);
        Ok((Bytes::from(vec![1, n]), Bytes::from(value)))
    });
    store.stage(Box::new(entries)).unwrap();
    drop(store);

    let filler = RealVfs.open(&image.dir().with_file_name("filler"), OpenMode::CreateNew).unwrap();
    let mut len = 0;
    while filler.allocate(len + 4096).is_ok() {
        len += 4096;
    }
    LsmStore::open(&image.dir(), 1 << 20).unwrap();
    assert!(RealVfs.free_space(&image.dir()).unwrap() > 1_000_000);
}
