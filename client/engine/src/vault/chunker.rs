//! Content-defined chunking: decides where a file is cut into chunks, so that an edit changes only nearby chunks.
//!
//! Uses FastCDC (Xia et al. 2020, from the crate `fastcdc`). Its *gear table*, the random values of the rolling hash,
//! derives from a secret seed of the vault, so chunk lengths do not reveal known files. Cuts depend only on seed and
//! content, never on read sizes. Parameters: FORMAT.md, "Cuts".

use fastcdc::v2020::{Normalization, cut_gear, select_masks};

/// Length of the first chunk of a source longer than `CHUNK_MIN`: 64 KiB. A file's first bytes identify its type, so
/// they should be cheap to fetch. The caller makes this cut, not `Chunker`.
pub const CHUNK_FIRST: usize = 64 << 10;

/// Shortest chunk other than the first and the last, in bytes: 256 KiB.
pub(crate) const CHUNK_MIN: usize = 256 << 10;

/// Length from which cuts become more likely, in bytes: 512 KiB.
pub(crate) const CHUNK_AVG: usize = 512 << 10;

/// Longest chunk, in bytes: 2 MiB.
pub(crate) const CHUNK_MAX: usize = 2 << 20;

const GEAR_LEN: usize = 256;

/// Finds cut points. It is stateless.
pub struct Chunker {
    gear: Box<[u64; GEAR_LEN]>,
    gear_shifted: Box<[u64; GEAR_LEN]>,
    /// The hash bits that must be zero for a cut, before and after `CHUNK_AVG` bytes.
    mask_small: u64,
    mask_large: u64,
}

impl Chunker {
    /// Creates a chunker for the vault with this seed, from `VaultKeys::chunking_seed`.
    #[must_use]
    pub fn new(seed: &[u8; 32]) -> Self {
        let mut stream = blake3::Hasher::new_keyed(seed).update(b"gear").finalize_xof();
        let mut gear = Box::new([0u64; GEAR_LEN]);
        for value in gear.iter_mut() {
            let mut bytes = [0; 8];
            stream.fill(&mut bytes);
            *value = u64::from_le_bytes(bytes);
        }
        let gear_shifted = Box::new(gear.map(|value| value << 1));
        let (mask_small, mask_large) = select_masks(CHUNK_AVG, Normalization::Level1);
        Self { gear, gear_shifted, mask_small, mask_large }
    }

    /// Returns the length of the next chunk in `ahead`, the bytes after the last cut.
    ///
    /// Returns `None` if `ahead` is empty, or if later bytes could move the cut: it is shorter than `CHUNK_MAX` and
    /// not the end of the stream.
    #[must_use]
    pub fn cut(&self, ahead: &[u8], is_end: bool) -> Option<usize> {
        if ahead.is_empty() || (ahead.len() < CHUNK_MAX && !is_end) {
            return None;
        }
        let (_, len) = cut_gear(
            ahead,
            CHUNK_MIN,
            CHUNK_AVG,
            CHUNK_MAX,
            self.mask_small,
            self.mask_large,
            self.mask_small << 1,
            self.mask_large << 1,
            &self.gear[..],
            &self.gear_shifted[..],
        );
        Some(len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{ProptestConfig, any, prop, prop_assert, prop_assert_eq, proptest};

    use super::{CHUNK_AVG, CHUNK_MAX, CHUNK_MIN, Chunker};

    fn noise(seed: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
        bytes
    }

    /// The chunks of a stream that comes in blocks of these lengths.
    fn cut<'d>(chunker: &Chunker, data: &'d [u8], blocks: &[usize]) -> Vec<&'d [u8]> {
        let mut chunks = Vec::new();
        let mut from = 0;
        let mut received = 0;
        for &block in blocks.iter().cycle() {
            received += block.min(data.len() - received);
            while let Some(len) = chunker.cut(&data[from..received], received == data.len()) {
                chunks.push(&data[from..from + len]);
                from += len;
            }
            if received == data.len() {
                break;
            }
        }
        chunks
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn cuts_do_not_depend_on_how_bytes_come_in(
            seed in any::<u64>(),
            len in 0usize..(9 << 20),
            blocks in prop::collection::vec(1usize..(3 << 20), 1..5),
        ) {
            let data = noise(seed, len);
            let chunker = Chunker::new(&[1; 32]);
            let whole = cut(&chunker, &data, &[len.max(1)]);
            prop_assert_eq!(&cut(&chunker, &data, &blocks), &whole);
            prop_assert_eq!(&whole.concat(), &data);
            for (index, chunk) in whole.iter().enumerate() {
                prop_assert!(chunk.len() <= CHUNK_MAX);
                prop_assert!(chunk.len() >= CHUNK_MIN || index + 1 == whole.len());
            }
        }
    }

    #[test]
    fn an_insertion_moves_few_cuts_and_another_seed_moves_all() {
        let data = noise(5, 24 << 20);
        let mut longer = data.clone();
        longer.splice(100..100, *b"inserted");
        let before = cut(&Chunker::new(&[1; 32]), &data, &[1 << 20]);
        let after = cut(&Chunker::new(&[1; 32]), &longer, &[1 << 20]);
        let kept = before.iter().filter(|chunk| after.contains(chunk)).count();
        assert!(kept + 3 >= before.len(), "{kept} of {}", before.len());
        let foreign = cut(&Chunker::new(&[2; 32]), &data, &[1 << 20]);
        assert!(!foreign[..foreign.len() - 1].iter().any(|chunk| before.contains(chunk)));
        let average = data.len() / before.len();
        assert!((CHUNK_AVG / 2..CHUNK_AVG * 2).contains(&average), "{average}");
    }

    /// Golden: different cuts would store everything a second time.
    #[test]
    fn cuts_stay_where_they_are() {
        let data = noise(0, 4 << 20);
        let chunks = cut(&Chunker::new(&[7; 32]), &data, &[1 << 20]);
        let lengths: Vec<usize> = chunks.iter().map(|chunk| chunk.len()).collect();
        assert_eq!(lengths, [1_106_148, 816_902, 499_706, 585_146, 382_703, 803_699]);
    }
}
