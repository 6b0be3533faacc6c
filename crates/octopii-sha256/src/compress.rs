//! The compression function of SHA-256, with the names of FIPS 180-4, section 6.2.2.
//!
//! sha2 uses the SHA instructions of a processor. Without them, its portable code takes twice as
//! long as ours. The rounds are serial, but a message schedule depends only on its block, so the
//! compiler can compute several schedules in the lanes of a vector.
//!
//! Each helper must be inlined, or it is compiled without AVX2. Check a change with `just bench
//! sha256`.

use multiversion::multiversion;
use sha2::block_api::compress256;

pub(crate) const BLOCK_LEN: usize = 64;
pub(crate) type Block = [u8; BLOCK_LEN];
pub(crate) type Compress = fn(&mut [u32; 8], &[Block]);

/// Number of blocks with simultaneous schedules.
const LANES: usize = 16;

/// For each round, the word of each block's schedule.
type Schedules = [[u32; LANES]; 64];

const K: [u32; 64] = [
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
];

/// The schedule of zeros consists of zeros, so only the constants remain.
static SCHEDULES_OF_ZEROS: Schedules = {
    let mut schedules = [[0; LANES]; 64];
    let mut t = 0;
    while t < 64 {
        schedules[t] = [K[t]; LANES];
        t += 1;
    }
    schedules
};

#[cfg(test)]
pub(crate) const ALL: [(&str, Compress); 3] =
    [("sha2", compress256), ("widest vectors", with_widest_vectors), ("baseline", vectorized)];

/// Returns the fastest function for this processor.
pub(crate) fn fastest() -> Compress {
    if lacks_sha_instructions() { with_widest_vectors } else { compress256 }
}

#[cfg(target_arch = "x86_64")]
fn lacks_sha_instructions() -> bool {
    !is_x86_feature_detected!("sha")
}

/// Other processors keep sha2, because our code has not been measured on them.
#[cfg(not(target_arch = "x86_64"))]
fn lacks_sha_instructions() -> bool {
    false
}

/// AVX-512 would be slower, because the compiler then loads the words with gathers.
#[multiversion(targets("x86_64+avx2+bmi1+bmi2"))]
fn with_widest_vectors(state: &mut [u32; 8], blocks: &[Block]) {
    vectorized(state, blocks);
}

#[inline(always)]
fn vectorized(state: &mut [u32; 8], blocks: &[Block]) {
    let (groups, rest) = blocks.as_chunks::<LANES>();
    let mut computed = [[0; LANES]; 64];
    for group in groups {
        let schedules = if group.iter().all(|block| *block == [0; BLOCK_LEN]) {
            &SCHEDULES_OF_ZEROS
        } else {
            schedule(&mut computed, group);
            &computed
        };
        for lane in 0..LANES {
            compress_block(state, schedules, lane);
        }
    }
    compress256(state, rest);
}

/// Computes the schedules of a group of blocks, and adds the constants.
#[inline(always)]
fn schedule(w: &mut Schedules, group: &[Block; LANES]) {
    for (lane, block) in group.iter().enumerate() {
        for (t, word) in block.as_chunks().0.iter().enumerate() {
            w[t][lane] = u32::from_be_bytes(*word);
        }
    }

    for t in 16..64 {
        for lane in 0..LANES {
            let x = w[t - 15][lane];
            let y = w[t - 2][lane];
            let sigma0 = x.rotate_right(7) ^ x.rotate_right(18) ^ (x >> 3);
            let sigma1 = y.rotate_right(17) ^ y.rotate_right(19) ^ (y >> 10);
            let earlier = w[t - 16][lane].wrapping_add(w[t - 7][lane]);
            w[t][lane] = earlier.wrapping_add(sigma0).wrapping_add(sigma1);
        }
    }

    for (word, constant) in w.as_flattened_mut().iter_mut().zip(SCHEDULES_OF_ZEROS.as_flattened()) {
        *word = word.wrapping_add(*constant);
    }
}

#[inline(always)]
fn compress_block(state: &mut [u32; 8], schedules: &Schedules, lane: usize) {
    let mut variables = *state;
    // After eight rounds, each variable is in its first register again. The compiler does not
    // unroll that far by itself.
    for rows in schedules.as_chunks::<8>().0 {
        variables = round(variables, rows[0][lane]);
        variables = round(variables, rows[1][lane]);
        variables = round(variables, rows[2][lane]);
        variables = round(variables, rows[3][lane]);
        variables = round(variables, rows[4][lane]);
        variables = round(variables, rows[5][lane]);
        variables = round(variables, rows[6][lane]);
        variables = round(variables, rows[7][lane]);
    }

    for (word, variable) in state.iter_mut().zip(variables) {
        *word = word.wrapping_add(variable);
    }
}

#[inline(always)]
fn round([a, b, c, d, e, f, g, h]: [u32; 8], word: u32) -> [u32; 8] {
    let choice = g ^ (e & (f ^ g));
    let majority = b ^ ((a ^ b) & (b ^ c));
    let sum0 = a.rotate_right(2) ^ a.rotate_right(13) ^ a.rotate_right(22);
    let sum1 = e.rotate_right(6) ^ e.rotate_right(11) ^ e.rotate_right(25);
    let next_e = d.wrapping_add(h).wrapping_add(word).wrapping_add(choice).wrapping_add(sum1);
    // The standard's T1 is `next_e - d`. As a value of its own, it would make the next round wait
    // for one more addition, which costs an eighth of the speed.
    let next_a = majority.wrapping_sub(d).wrapping_add(sum0).wrapping_add(next_e);
    [next_a, a, b, c, next_e, e, f, g]
}
