//! The GF(2^8) multiplication kernel for NEON, which the Reed-Solomon codec runs through the shared loop in `fused`. A
//! byte's product is the XOR of the products of its two nibbles, and a table instruction looks up 16 of those at once.
#![expect(unsafe_code, reason = "vector instructions")]

use std::arch::aarch64::{uint8x16_t, vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8};

use super::CodingMatrix;
use super::factors::NIBBLE_TABLES;
use super::fused::{self, Vectors};

/// The output shards that are computed in one pass, and the vectors of each that are kept in registers. They take 16 of
/// the 32 registers; an input takes 8, and the rest are for tables and products.
pub(super) const OUTPUTS: usize = 4;
const VECTORS_PER_STEP: usize = 4;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neon(());

impl Neon {
    pub(super) fn detect() -> Option<Self> {
        std::arch::is_aarch64_feature_detected!("neon").then_some(Self(()))
    }

    /// See [`CodingMatrix::combine`].
    pub(super) fn combine(self, rows: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, rows, inputs, outputs) }
    }
}

#[target_feature(enable = "neon")]
fn combine(vectors: Neon, rows: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    // A step has the same length for every size of group.
    fused::combine::<Neon, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_STEP>(vectors, rows, inputs, outputs);
}

/// The low and the high nibbles of all bytes, or the tables for them.
type Nibbles = (uint8x16_t, uint8x16_t);

impl Vectors for Neon {
    const LEN: usize = 16;
    type Vector = uint8x16_t;
    type Parts = Nibbles;
    type Factor = Nibbles;

    #[inline(always)]
    fn zero(self) -> uint8x16_t {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { vdupq_n_u8(0) }
    }

    #[inline(always)]
    fn load(self, bytes: &[u8]) -> uint8x16_t {
        let bytes = &bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 16 bytes, and may be unaligned.
        unsafe { vld1q_u8(bytes.as_ptr()) }
    }

    #[inline(always)]
    fn store(self, vector: uint8x16_t, bytes: &mut [u8]) {
        let bytes = &mut bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 16 bytes, and may be unaligned.
        unsafe { vst1q_u8(bytes.as_mut_ptr(), vector) }
    }

    #[inline(always)]
    fn parts(self, vector: uint8x16_t) -> Nibbles {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { (vandq_u8(vector, vdupq_n_u8(15)), vshrq_n_u8::<4>(vector)) }
    }

    #[inline(always)]
    fn factor(self, coefficient: u8) -> Nibbles {
        let tables = &NIBBLE_TABLES[usize::from(coefficient)];
        // SAFETY: `self` proves that the CPU has the instructions; both tables have 16 bytes.
        unsafe { (vld1q_u8(tables.low.as_ptr()), vld1q_u8(tables.high.as_ptr())) }
    }

    #[inline(always)]
    fn add_product(self, sum: uint8x16_t, factor: Nibbles, parts: Nibbles) -> uint8x16_t {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let low = vqtbl1q_u8(factor.0, parts.0);
            let high = vqtbl1q_u8(factor.1, parts.1);
            veorq_u8(veorq_u8(sum, low), high)
        }
    }
}
