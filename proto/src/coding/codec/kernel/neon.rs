//! The GF(2^8) multiplication kernel for NEON, which the Reed-Solomon codec runs through the shared loop in `fused`. A
//! byte's product is the XOR of the products of its two nibbles, and a table instruction looks up 16 of those at once.
#![expect(unsafe_code, reason = "vector instructions")]

use std::arch::aarch64::{uint8x16_t, vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8};

use super::CodingMatrix;
use super::factors::NIBBLE_TABLES;
use super::fused::{self, Vectors};

/// The most output shards that are computed together, in one pass over the inputs.
pub(super) const OUTPUTS: usize = 4;

/// The vectors of each output that one step, an iteration of the loop, computes. Their sums take
/// 4 x 4 = 16 of the 32 registers. An input takes 8, and the rest are for tables and products.
const VECTORS_PER_STEP: usize = 4;

/// The same in a pass with more than four outputs, which the shared loop calls wide. This kernel makes no such pass.
const VECTORS_PER_WIDE_STEP: usize = VECTORS_PER_STEP;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neon(());

impl Neon {
    pub(super) fn detect() -> Option<Self> {
        std::arch::is_aarch64_feature_detected!("neon").then_some(Self(()))
    }

    /// Computes `outputs = matrix x inputs`, where each input and each output is a shard.
    pub(super) fn combine(self, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, matrix, inputs, outputs) }
    }
}

#[target_feature(enable = "neon")]
fn combine(cpu: Neon, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    fused::combine::<Neon, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_WIDE_STEP>(cpu, matrix, inputs, outputs);
}

/// A vector whose bytes are split into their low and high four bits.
#[derive(Clone, Copy)]
pub(super) struct Nibbles {
    low: uint8x16_t,
    high: uint8x16_t,
}

/// The products of one coefficient with each of the 16 possible low nibbles, and with each high one.
#[derive(Clone, Copy)]
pub(super) struct ProductTables {
    low: uint8x16_t,
    high: uint8x16_t,
}

impl Vectors for Neon {
    const LEN: usize = 16;
    type Vector = uint8x16_t;
    type Operand = Nibbles;
    type Multiplier = ProductTables;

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
    fn prepare_operand(self, vector: uint8x16_t) -> Nibbles {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { Nibbles { low: vandq_u8(vector, vdupq_n_u8(15)), high: vshrq_n_u8::<4>(vector) } }
    }

    #[inline(always)]
    fn prepare_multiplier(self, coefficient: u8) -> ProductTables {
        let tables = &NIBBLE_TABLES[usize::from(coefficient)];
        // SAFETY: `self` proves that the CPU has the instructions; both tables have 16 bytes.
        unsafe { ProductTables { low: vld1q_u8(tables.low.as_ptr()), high: vld1q_u8(tables.high.as_ptr()) } }
    }

    #[inline(always)]
    fn add_product(self, sum: uint8x16_t, tables: ProductTables, nibbles: Nibbles) -> uint8x16_t {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let low = vqtbl1q_u8(tables.low, nibbles.low);
            let high = vqtbl1q_u8(tables.high, nibbles.high);
            veorq_u8(veorq_u8(sum, low), high)
        }
    }
}
