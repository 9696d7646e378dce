//! The matrix multiplication loop that all SIMD kernels of the Reed-Solomon codec share. It computes a *group* of
//! output shards at a time, one *block* of bytes after another.
//!
//! A few vectors of several outputs stay in registers while the inputs stream by. Each input is thus loaded once for
//! several outputs, and each output is stored once. A block's outputs are all computed while its inputs are in the
//! cache. The loop has no `unsafe`, and is compiled once per instruction set.

use super::portable::combine_short_shards;
use super::{CodingMatrix, Group};

/// Bytes of each shard per block. On a Zen 4 with GFNI and AVX-512, 4 KiB was up to a sixth slower from memory. So was
/// 32 KiB for 29+51, whose block overflows the L2 cache. Prefetching inputs 384 to 2,048 bytes ahead cost up to a
/// quarter of the speed with few shards and changed little with many: the hardware prefetcher is enough.
const BLOCK_BYTES: usize = 16 << 10;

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
    const ADDS_PAIRS: bool = false;
    /// Adds two products to `sum`.
    #[inline(always)]
    fn add_two_products(
        self,
        sum: Self::Vector,
        factors: (Self::Factor, Self::Factor),
        parts: (Self::Parts, Self::Parts),
    ) -> Self::Vector {
        self.add_product(self.add_product(sum, factors.0, parts.0), factors.1, parts.1)
    }
}

/// Computes each output `o` as the sum of `matrix[o][i] * inputs[i]` over all inputs `i`.
///
/// A group has up to `MAX_OUTPUTS` outputs. One step computes `VECTORS_PER_STEP` vectors of each. Groups of 5 or 6
/// would run out of registers, so they compute only `VECTORS_IN_WIDE_GROUP`, which must not be more.
///
/// The caller must be compiled for the instruction set. Everything is inlined into it, so nothing here is a closure.
#[inline(always)]
pub(super) fn combine<
    V: Vectors,
    const MAX_OUTPUTS: usize,
    const VECTORS_PER_STEP: usize,
    const VECTORS_IN_WIDE_GROUP: usize,
>(
    vectors: V,
    matrix: &CodingMatrix,
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) {
    let Some(first) = inputs.first() else { return };
    if first.len() >= V::LEN * VECTORS_PER_STEP {
        multiply_blocks::<V, MAX_OUTPUTS, VECTORS_PER_STEP, VECTORS_IN_WIDE_GROUP>(vectors, matrix, inputs, outputs);
    } else if first.len() >= V::LEN {
        multiply_blocks::<V, MAX_OUTPUTS, 1, 1>(vectors, matrix, inputs, outputs);
    } else {
        // The shards are shorter than one vector.
        combine_short_shards(matrix, inputs, outputs);
    }
}

/// Computes all outputs, block by block. The shards must be at least `VECTORS_PER_STEP` vectors long.
#[inline(always)]
fn multiply_blocks<
    V: Vectors,
    const MAX_OUTPUTS: usize,
    const VECTORS_PER_STEP: usize,
    const VECTORS_IN_WIDE_GROUP: usize,
>(
    vectors: V,
    matrix: &CodingMatrix,
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) {
    let len = inputs[0].len();
    // A short first block aligns the later ones, provided that shards are a whole number of vectors apart.
    let bytes_to_alignment = inputs[0].as_ptr().align_offset(V::LEN).min(V::LEN);
    let mut start = 0;
    let mut end = if bytes_to_alignment > 0 { bytes_to_alignment } else { BLOCK_BYTES };
    while start < len {
        let mut remaining_outputs = &mut outputs[..];
        for group in &matrix.groups {
            let (group_outputs, later_outputs) = remaining_outputs.split_at_mut(group.outputs);
            let block = InputBlock { inputs, start, end: end.min(len) };
            match group.outputs {
                1 => block.multiply_group::<V, 1, VECTORS_PER_STEP>(vectors, group, group_outputs),
                2 if MAX_OUTPUTS >= 2 => block.multiply_group::<V, 2, VECTORS_PER_STEP>(vectors, group, group_outputs),
                3 if MAX_OUTPUTS >= 3 => block.multiply_group::<V, 3, VECTORS_PER_STEP>(vectors, group, group_outputs),
                4 if MAX_OUTPUTS >= 4 => block.multiply_group::<V, 4, VECTORS_PER_STEP>(vectors, group, group_outputs),
                5 if MAX_OUTPUTS >= 5 => {
                    block.multiply_group::<V, 5, VECTORS_IN_WIDE_GROUP>(vectors, group, group_outputs)
                }
                6 if MAX_OUTPUTS >= 6 => {
                    block.multiply_group::<V, 6, VECTORS_IN_WIDE_GROUP>(vectors, group, group_outputs)
                }
                _ => unreachable!("groups have at most {MAX_OUTPUTS} outputs"),
            }
            remaining_outputs = later_outputs;
        }
        (start, end) = (end, end + BLOCK_BYTES);
    }
}

/// A block of the inputs.
struct InputBlock<'a> {
    inputs: &'a [&'a [u8]],
    start: usize,
    end: usize,
}

impl InputBlock<'_> {
    /// Computes this block of a group's outputs, in steps of `VECTORS_PER_STEP` vectors. A step may cross the block's
    /// end. One that would cross the shard's end starts earlier and recomputes some bytes.
    #[inline(always)]
    fn multiply_group<V: Vectors, const OUTPUTS: usize, const VECTORS_PER_STEP: usize>(
        &self,
        vectors: V,
        group: &Group,
        outputs: &mut [&mut [u8]],
    ) {
        let step_len = V::LEN * VECTORS_PER_STEP;
        let last_step_offset = self.inputs[0].len() - step_len;
        // The group has one row of coefficients for each input, with one coefficient for each output.
        let (all_rows, _) = group.coefficients.as_chunks::<OUTPUTS>();
        let mut next_offset = self.start;
        while next_offset < self.end {
            let offset = next_offset.min(last_step_offset);
            let mut sums = [[vectors.zero(); VECTORS_PER_STEP]; OUTPUTS];
            let mut unpaired_inputs = self.inputs;
            let mut unpaired_rows = all_rows;
            if V::ADDS_PAIRS {
                let (input_pairs, odd_input) = unpaired_inputs.as_chunks::<2>();
                let (row_pairs, odd_row) = unpaired_rows.as_chunks::<2>();
                for ([first_input, second_input], [first_row, second_row]) in input_pairs.iter().zip(row_pairs) {
                    let first_parts: [_; VECTORS_PER_STEP] = load(vectors, first_input, offset);
                    let second_parts: [_; VECTORS_PER_STEP] = load(vectors, second_input, offset);
                    for ((output_sums, &first_coefficient), &second_coefficient) in
                        sums.iter_mut().zip(first_row).zip(second_row)
                    {
                        let factors = (vectors.factor(first_coefficient), vectors.factor(second_coefficient));
                        for ((sum, &first), &second) in output_sums.iter_mut().zip(&first_parts).zip(&second_parts) {
                            *sum = vectors.add_two_products(*sum, factors, (first, second));
                        }
                    }
                }
                (unpaired_inputs, unpaired_rows) = (odd_input, odd_row);
            }
            // Add the remaining inputs one at a time.
            for (input, row) in unpaired_inputs.iter().zip(unpaired_rows) {
                let parts: [_; VECTORS_PER_STEP] = load(vectors, input, offset);
                for (output_sums, &coefficient) in sums.iter_mut().zip(row) {
                    let factor = vectors.factor(coefficient);
                    for (sum, &part) in output_sums.iter_mut().zip(&parts) {
                        *sum = vectors.add_product(*sum, factor, part);
                    }
                }
            }
            for (output, output_sums) in outputs.iter_mut().zip(&sums) {
                let step_bytes = &mut output[offset..offset + step_len];
                for (&sum, bytes) in output_sums.iter().zip(step_bytes.chunks_exact_mut(V::LEN)) {
                    vectors.store(sum, bytes);
                }
            }
            next_offset += step_len;
        }
    }
}

/// Loads `VECTORS_PER_STEP` vectors of an input from `offset`, prepared for multiplication.
#[inline(always)]
fn load<V: Vectors, const VECTORS_PER_STEP: usize>(
    vectors: V,
    input: &[u8],
    offset: usize,
) -> [V::Parts; VECTORS_PER_STEP] {
    let step_len = V::LEN * VECTORS_PER_STEP;
    let bytes = &input[offset..offset + step_len];
    let mut parts = [vectors.parts(vectors.zero()); VECTORS_PER_STEP];
    for (part, bytes) in parts.iter_mut().zip(bytes.chunks_exact(V::LEN)) {
        *part = vectors.parts(vectors.load(bytes));
    }
    parts
}
