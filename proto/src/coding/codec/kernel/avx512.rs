//! The GF(2^8) multiplication kernel for GFNI with AVX-512, which the Reed-Solomon codec runs through the shared loop
//! in `fused`. One affine instruction multiplies 64 bytes by a coefficient, which is given as a matrix of 8 by 8 bits.
#![expect(unsafe_code, reason = "vector instructions")]

use std::arch::x86_64::{
    __m512i, _mm512_gf2p8affine_epi64_epi8, _mm512_loadu_si512, _mm512_set1_epi64, _mm512_setzero_si512,
    _mm512_storeu_si512, _mm512_ternarylogic_epi64, _mm512_xor_si512,
};

use super::CodingMatrix;
use super::factors::MATRICES;
use super::fused::{self, Vectors};

/// The most output shards that are computed in one pass.
pub(super) const OUTPUTS: usize = 6;
/// The vectors of each output that stay in registers in a pass with up to 4 outputs. That takes 4 × 4 of the 32
/// registers, and two inputs take another 2 × 4.
const VECTORS_PER_STEP: usize = 4;
/// The same in a pass with 5 or 6 outputs. That takes 6 × 3 registers, and two inputs take another 2 × 3.
const VECTORS_PER_WIDE_STEP: usize = 3;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GfniAvx512(());

impl GfniAvx512 {
    pub(super) fn detect() -> Option<Self> {
        (is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("gfni")).then_some(Self(()))
    }

    /// See [`CodingMatrix::combine`].
    pub(super) fn combine(self, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, matrix, inputs, outputs) }
    }
}

#[target_feature(enable = "avx512f,gfni")]
fn combine(vectors: GfniAvx512, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    fused::combine::<GfniAvx512, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_WIDE_STEP>(vectors, matrix, inputs, outputs);
}

impl Vectors for GfniAvx512 {
    const LEN: usize = 64;
    type Vector = __m512i;
    type Operand = __m512i;
    type Multiplier = __m512i;

    #[inline(always)]
    fn zero(self) -> __m512i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm512_setzero_si512() }
    }

    #[inline(always)]
    fn load(self, bytes: &[u8]) -> __m512i {
        let bytes = &bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 64 bytes, and may be unaligned.
        unsafe { _mm512_loadu_si512(bytes.as_ptr().cast()) }
    }

    #[inline(always)]
    fn store(self, vector: __m512i, bytes: &mut [u8]) {
        let bytes = &mut bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 64 bytes, and may be unaligned.
        unsafe { _mm512_storeu_si512(bytes.as_mut_ptr().cast(), vector) }
    }

    /// Other kernels split each byte into nibbles here, but GFNI multiplies whole bytes.
    #[inline(always)]
    fn prepare_operand(self, vector: __m512i) -> __m512i {
        vector
    }

    #[inline(always)]
    fn prepare_multiplier(self, coefficient: u8) -> __m512i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm512_set1_epi64(MATRICES[usize::from(coefficient)].cast_signed()) }
    }

    #[inline(always)]
    fn add_product(self, sum: __m512i, multiplier: __m512i, operand: __m512i) -> __m512i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm512_xor_si512(sum, _mm512_gf2p8affine_epi64_epi8::<0>(operand, multiplier)) }
    }

    /// AVX-512 has an XOR of three vectors, which adds two products in one instruction.
    const ADDS_PAIRS: bool = true;

    #[inline(always)]
    fn add_two_products(self, sum: __m512i, multipliers: (__m512i, __m512i), operands: (__m512i, __m512i)) -> __m512i {
        /// The truth table of the XOR of three bits.
        const THREE_WAY_XOR: i32 = 0x96;
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe {
            let first_product = _mm512_gf2p8affine_epi64_epi8::<0>(operands.0, multipliers.0);
            let second_product = _mm512_gf2p8affine_epi64_epi8::<0>(operands.1, multipliers.1);
            _mm512_ternarylogic_epi64::<THREE_WAY_XOR>(sum, first_product, second_product)
        }
    }
}
