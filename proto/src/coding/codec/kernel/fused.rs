//! The matrix multiplication loop that all SIMD kernels of the Reed-Solomon codec share. It computes a *group* of
//! output shards at a time, one *block* of bytes after another.
//!
//! A few vectors of several outputs stay in registers while the inputs stream by. Each input is thus loaded once for
//! several outputs, and each output is stored once. A block's outputs are all computed while its inputs are in the
//! cache. The loop has no `unsafe`, and is compiled once per instruction set.

use super::portable::combine_few;
use super::{CodingMatrix, Group};

/// Bytes of each shard per block. On a Zen 4 with GFNI and AVX-512, 4 KiB was up to a sixth slower from memory. So was
/// 32 KiB for 29+51, whose block overflows the L2 cache. Prefetching inputs 384 to 2,048 bytes ahead cost up to a
/// quarter of the speed with few shards and changed little with many: the hardware prefetcher is enough.
const BLOCK: usize = 16 << 10;

/// The vector operations of one instruction set. A value of the type is the proof that this processor has them.
pub(super) trait Vectors: Copy {
    /// Bytes of a vector.
    const LEN: usize;
    /// Bytes of shards, or sums of products.
    type Vector: Copy;
    /// A vector prepared for multiplication.
    type Parts: Copy;
    /// A coefficient prepared for multiplication.
    type Factor: Copy;

    /// A vector of zeros.
    fn zero(self) -> Self::Vector;
    /// Loads the first [`Self::LEN`] bytes, which must exist.
    fn load(self, bytes: &[u8]) -> Self::Vector;
    /// Overwrites the first [`Self::LEN`] bytes, which must exist.
    fn store(self, vector: Self::Vector, bytes: &mut [u8]);
    /// Prepares a vector for multiplication, for example by splitting its bytes into nibbles.
    fn parts(self, vector: Self::Vector) -> Self::Parts;
    /// Loads the table or the bit matrix of a coefficient.
    fn factor(self, coefficient: u8) -> Self::Factor;
    /// Adds a product to `sum`.
    fn add_product(self, sum: Self::Vector, factor: Self::Factor, parts: Self::Parts) -> Self::Vector;

    /// Whether adding two products at once is faster, and worth the registers for two inputs.
    const TWO: bool = false;
    /// Adds two products to `sum`.
    #[inline(always)]
    fn add_two(
        self,
        sum: Self::Vector,
        factors: (Self::Factor, Self::Factor),
        parts: (Self::Parts, Self::Parts),
    ) -> Self::Vector {
        self.add_product(self.add_product(sum, factors.0, parts.0), factors.1, parts.1)
    }
}

/// See [`CodingMatrix::combine`]. A group has up to `OUTPUTS` outputs. Each keeps `LANES` vectors in registers, or
/// `FEW` (at most `LANES`) in groups of 5 or 6.
///
/// The caller must be compiled for the instruction set. Everything is inlined into it, so nothing here is a closure.
#[inline(always)]
pub(super) fn combine<V: Vectors, const OUTPUTS: usize, const LANES: usize, const FEW: usize>(
    vectors: V,
    rows: &CodingMatrix,
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) {
    let Some(first) = inputs.first() else { return };
    if first.len() >= V::LEN * LANES {
        blocks::<V, OUTPUTS, LANES, FEW>(vectors, rows, inputs, outputs);
    } else if first.len() >= V::LEN {
        blocks::<V, OUTPUTS, 1, 1>(vectors, rows, inputs, outputs);
    } else {
        combine_few(rows, inputs, outputs);
    }
}

/// Computes all outputs, block by block. The shards must be at least `LANES` vectors long.
#[inline(always)]
fn blocks<V: Vectors, const OUTPUTS: usize, const LANES: usize, const FEW: usize>(
    vectors: V,
    rows: &CodingMatrix,
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) {
    let len = inputs[0].len();
    // A short first block aligns the later ones, provided that shards are a whole number of vectors apart.
    let skew = inputs[0].as_ptr().align_offset(V::LEN).min(V::LEN);
    let mut start = 0;
    let mut end = if skew > 0 { skew } else { BLOCK };
    while start < len {
        let mut rest = &mut outputs[..];
        for group in &rows.groups {
            let (now, later) = rest.split_at_mut(group.outputs);
            let block = InputBlock { inputs, start, end: end.min(len) };
            match group.outputs {
                1 => block.group::<V, 1, LANES>(vectors, group, now),
                2 if OUTPUTS >= 2 => block.group::<V, 2, LANES>(vectors, group, now),
                3 if OUTPUTS >= 3 => block.group::<V, 3, LANES>(vectors, group, now),
                4 if OUTPUTS >= 4 => block.group::<V, 4, LANES>(vectors, group, now),
                5 if OUTPUTS >= 5 => block.group::<V, 5, FEW>(vectors, group, now),
                6 if OUTPUTS >= 6 => block.group::<V, 6, FEW>(vectors, group, now),
                _ => unreachable!("groups have at most {OUTPUTS} outputs"),
            }
            rest = later;
        }
        (start, end) = (end, end + BLOCK);
    }
}

/// A block of the inputs.
struct InputBlock<'a> {
    inputs: &'a [&'a [u8]],
    start: usize,
    end: usize,
}

impl InputBlock<'_> {
    /// Computes this block of a group's outputs, in steps of `LANES` vectors. A step may cross the block's end. One
    /// that would cross the shard's end starts earlier and recomputes some bytes.
    #[inline(always)]
    fn group<V: Vectors, const OUTPUTS: usize, const LANES: usize>(
        &self,
        vectors: V,
        group: &Group,
        outputs: &mut [&mut [u8]],
    ) {
        let step = V::LEN * LANES;
        let last = self.inputs[0].len() - step;
        let (coefficients, _) = group.coefficients.as_chunks::<OUTPUTS>();
        let mut next = self.start;
        while next < self.end {
            let at = next.min(last);
            let mut sums = [[vectors.zero(); LANES]; OUTPUTS];
            let mut inputs = self.inputs;
            let mut factors = coefficients;
            if V::TWO {
                let (input_pairs, input_last) = inputs.as_chunks::<2>();
                let (factor_pairs, factor_last) = factors.as_chunks::<2>();
                for ([one, other], [one_factors, other_factors]) in input_pairs.iter().zip(factor_pairs) {
                    let one: [_; LANES] = load(vectors, one, at);
                    let other: [_; LANES] = load(vectors, other, at);
                    for ((sums, &factor), &other_factor) in sums.iter_mut().zip(one_factors).zip(other_factors) {
                        let factors = (vectors.factor(factor), vectors.factor(other_factor));
                        for ((sum, &part), &other_part) in sums.iter_mut().zip(&one).zip(&other) {
                            *sum = vectors.add_two(*sum, factors, (part, other_part));
                        }
                    }
                }
                (inputs, factors) = (input_last, factor_last);
            }
            for (input, factors) in inputs.iter().zip(factors) {
                let parts: [_; LANES] = load(vectors, input, at);
                for (sums, &factor) in sums.iter_mut().zip(factors) {
                    let factor = vectors.factor(factor);
                    for (sum, &part) in sums.iter_mut().zip(&parts) {
                        *sum = vectors.add_product(*sum, factor, part);
                    }
                }
            }
            for (output, sums) in outputs.iter_mut().zip(&sums) {
                let bytes = &mut output[at..at + step];
                for (&sum, bytes) in sums.iter().zip(bytes.chunks_exact_mut(V::LEN)) {
                    vectors.store(sum, bytes);
                }
            }
            next += step;
        }
    }
}

/// Loads `LANES` vectors of an input from offset `at`, prepared for multiplication.
#[inline(always)]
fn load<V: Vectors, const LANES: usize>(vectors: V, input: &[u8], at: usize) -> [V::Parts; LANES] {
    let step = V::LEN * LANES;
    let bytes = &input[at..at + step];
    let mut parts = [vectors.parts(vectors.zero()); LANES];
    for (part, bytes) in parts.iter_mut().zip(bytes.chunks_exact(V::LEN)) {
        *part = vectors.parts(vectors.load(bytes));
    }
    parts
}
