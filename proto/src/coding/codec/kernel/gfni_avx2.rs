//! The GF(2^8) multiplication kernel for GFNI with AVX2, which the Reed-Solomon codec runs through the shared loop in
//! `fused`. One affine instruction multiplies 32 bytes by a coefficient, which is given as a matrix of 8 by 8 bits.
#![expect(unsafe_code, reason = "vector instructions")]

use std::arch::x86_64::{
    __m256i, _mm256_gf2p8affine_epi64_epi8, _mm256_loadu_si256, _mm256_set1_epi64x, _mm256_setzero_si256,
    _mm256_storeu_si256, _mm256_xor_si256,
};

use super::CodingMatrix;
use super::factors::MATRICES;
use super::fused::{self, Vectors};

/// The output shards that are computed in one pass, and the vectors of each that are kept in registers. They take 8 of
/// the 16 registers; an input takes 2, and the rest are for intermediate products.
pub(super) const OUTPUTS: usize = 4;
const VECTORS_PER_STEP: usize = 2;

/// Proof that this processor has the instructions; only [`detect`](Self::detect) makes one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GfniAvx2(());

impl GfniAvx2 {
    pub(super) fn detect() -> Option<Self> {
        (is_x86_feature_detected!("avx2") && is_x86_feature_detected!("gfni")).then_some(Self(()))
    }

    /// See [`CodingMatrix::combine`].
    pub(super) fn combine(self, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { combine(self, matrix, inputs, outputs) }
    }
}

#[target_feature(enable = "avx2,gfni")]
fn combine(vectors: GfniAvx2, matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    // The last constant applies to passes with more than four outputs, which this kernel never makes.
    fused::combine::<GfniAvx2, OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_STEP>(vectors, matrix, inputs, outputs);
}

impl Vectors for GfniAvx2 {
    const LEN: usize = 32;
    type Vector = __m256i;
    type Operand = __m256i;
    type Multiplier = __m256i;

    #[inline(always)]
    fn zero(self) -> __m256i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm256_setzero_si256() }
    }

    #[inline(always)]
    fn load(self, bytes: &[u8]) -> __m256i {
        let bytes = &bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 32 bytes, and may be unaligned.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }

    #[inline(always)]
    fn store(self, vector: __m256i, bytes: &mut [u8]) {
        let bytes = &mut bytes[..Self::LEN];
        // SAFETY: `self` proves that the CPU has the instructions; the slice has 32 bytes, and may be unaligned.
        unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
    }

    /// Other kernels split each byte into nibbles here, but GFNI multiplies whole bytes.
    #[inline(always)]
    fn prepare_operand(self, vector: __m256i) -> __m256i {
        vector
    }

    #[inline(always)]
    fn prepare_multiplier(self, coefficient: u8) -> __m256i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm256_set1_epi64x(MATRICES[usize::from(coefficient)].cast_signed()) }
    }

    #[inline(always)]
    fn add_product(self, sum: __m256i, multiplier: __m256i, operand: __m256i) -> __m256i {
        // SAFETY: `self` proves that the CPU has the instructions.
        unsafe { _mm256_xor_si256(sum, _mm256_gf2p8affine_epi64_epi8::<0>(operand, multiplier)) }
    }
}
