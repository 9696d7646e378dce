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

/// The most output shards that are computed together, in one pass over the inputs.
pub(super) const OUTPUTS: usize = 4;

/// The vectors of each output that one step, an iteration of the loop, computes. Their sums take
/// 4 x 2 = 8 of the 16 registers. An input takes 4, and the rest are for products.
const VECTORS_PER_STEP: usize = 2;

/// The same in a pass with more than four outputs, which the shared loop calls wide. This kernel makes no such pass.
const VECTORS_PER_WIDE_STEP: usize = VECTORS_PER_STEP;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ssse3(());

impl Ssse3 {
    pub(super) fn detect() -> Option<Self> {
        is_x86_feature_detected!("ssse3").then_some(Self(()))
    }

    /// Computes `outputs = matrix x inputs`, where each input and each output is a shard.
    pub(super) fn combine(self, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, matrix, inputs, outputs) }
    }
}

#[target_feature(enable = "ssse3")]
fn combine(cpu: Ssse3, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    fused::combine::<Ssse3, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_WIDE_STEP>(cpu, matrix, inputs, outputs);
}

/// A vector whose bytes are split into their low and high four bits.
#[derive(Clone, Copy)]
pub(super) struct Nibbles {
    low: __m128i,
    high: __m128i,
}

/// The products of one coefficient with each of the 16 possible low nibbles, and with each high one.
#[derive(Clone, Copy)]
pub(super) struct ProductTables {
    low: __m128i,
    high: __m128i,
}

impl Vectors for Ssse3 {
    const LEN: usize = 16;
    type Vector = __m128i;
    type Operand = Nibbles;
    type Multiplier = ProductTables;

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
    fn prepare_operand(self, vector: __m128i) -> Nibbles {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let nibble_mask = _mm_set1_epi8(15);
            Nibbles {
                low: _mm_and_si128(vector, nibble_mask),
                high: _mm_and_si128(_mm_srli_epi64::<4>(vector), nibble_mask),
            }
        }
    }

    #[inline(always)]
    fn prepare_multiplier(self, coefficient: u8) -> ProductTables {
        let tables = &NIBBLE_TABLES[usize::from(coefficient)];
        // SAFETY: `self` proves that the CPU has the instructions; both tables have 16 bytes.
        unsafe {
            ProductTables {
                low: _mm_loadu_si128(tables.low.as_ptr().cast()),
                high: _mm_loadu_si128(tables.high.as_ptr().cast()),
            }
        }
    }

    #[inline(always)]
    fn add_product(self, sum: __m128i, tables: ProductTables, nibbles: Nibbles) -> __m128i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let low = _mm_shuffle_epi8(tables.low, nibbles.low);
            let high = _mm_shuffle_epi8(tables.high, nibbles.high);
            _mm_xor_si128(_mm_xor_si128(sum, low), high)
        }
    }
}
