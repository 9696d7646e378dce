//! The GF(2^8) multiplication kernel for SSSE3, which the Reed-Solomon codec runs through the shared loop in `fused`. A
//! byte's product is the XOR of the products of its two nibbles, and a byte shuffle looks up 16 of those at once.
#![expect(unsafe_code, reason = "vector instructions")]

use std::arch::x86_64::{
    __m128i, _mm_and_si128, _mm_loadu_si128, _mm_set1_epi8, _mm_setzero_si128, _mm_shuffle_epi8, _mm_srli_epi64,
    _mm_storeu_si128, _mm_xor_si128,
};

use super::CodingMatrix;
use super::factors::NIBBLE_TABLES;
use super::fused::{self, Vectors};

/// The output shards that are computed in one pass, and the vectors of each that are kept in registers. They take 8 of
/// the 16 registers; an input takes 4, and the rest are for intermediate products.
pub(super) const OUTPUTS: usize = 4;
const VECTORS_PER_STEP: usize = 2;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ssse3(());

impl Ssse3 {
    pub(super) fn detect() -> Option<Self> {
        is_x86_feature_detected!("ssse3").then_some(Self(()))
    }

    /// See [`CodingMatrix::combine`].
    pub(super) fn combine(self, rows: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, rows, inputs, outputs) }
    }
}

#[target_feature(enable = "ssse3")]
fn combine(vectors: Ssse3, rows: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    // A step has the same length for every size of group.
    fused::combine::<Ssse3, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_STEP>(vectors, rows, inputs, outputs);
}

/// The low and the high nibbles of all bytes, or the tables for them.
type Nibbles = (__m128i, __m128i);

impl Vectors for Ssse3 {
    const LEN: usize = 16;
    type Vector = __m128i;
    type Parts = Nibbles;
    type Factor = Nibbles;

    #[inline(always)]
    fn zero(self) -> __m128i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm_setzero_si128() }
    }

    #[inline(always)]
    fn load(self, bytes: &[u8]) -> __m128i {
        let bytes = &bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 16 bytes, and may be unaligned.
        unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
    }

    #[inline(always)]
    fn store(self, vector: __m128i, bytes: &mut [u8]) {
        let bytes = &mut bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 16 bytes, and may be unaligned.
        unsafe { _mm_storeu_si128(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline(always)]
    fn parts(self, vector: __m128i) -> Nibbles {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let nibble_mask = _mm_set1_epi8(15);
            (_mm_and_si128(vector, nibble_mask), _mm_and_si128(_mm_srli_epi64::<4>(vector), nibble_mask))
        }
    }

    #[inline(always)]
    fn factor(self, coefficient: u8) -> Nibbles {
        let tables = &NIBBLE_TABLES[usize::from(coefficient)];
        // SAFETY: `self` proves that the CPU has the instructions; both tables have 16 bytes.
        unsafe { (_mm_loadu_si128(tables.low.as_ptr().cast()), _mm_loadu_si128(tables.high.as_ptr().cast())) }
    }

    #[inline(always)]
    fn add_product(self, sum: __m128i, factor: Nibbles, parts: Nibbles) -> __m128i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let low = _mm_shuffle_epi8(factor.0, parts.0);
            let high = _mm_shuffle_epi8(factor.1, parts.1);
            _mm_xor_si128(_mm_xor_si128(sum, low), high)
        }
    }
}
