//! The matrix multiplication loop that all SIMD kernels of the Reed-Solomon codec share. It works in GF(2^8), where
//! adding is XOR. It is *fused* in that one pass over the inputs computes several outputs.
//!
//! The work is divided at three levels. The shards are cut into *blocks*, which fit into the cache. For each block, the
//! output shards are computed a *group* of up to six at a time. A group advances through the block in *steps* of a few
//! vectors, whose sums stay in registers while all inputs stream by.
//!
//! Each input is thus loaded once for several outputs, and each output is stored once. The loop has no `unsafe`, and is
//! compiled once per instruction set.

use super::portable::combine_short_shards;
use super::{CodingMatrix, Group};

/// Bytes of each shard per block. At this size, the blocks of all shards fit into the L2 cache together. On a Zen 4
/// with GFNI and AVX-512, 4 KiB was up to a sixth slower from memory, and so was 32 KiB with the scheme 29+51.
/// Prefetching inputs 384 to 2,048 bytes ahead cost up to a quarter of the speed with few shards, and changed little
/// with many: the hardware prefetcher is enough.
const BLOCK_BYTES: usize = 16 << 10;

/// The vector operations of one instruction set. A value of the type is the proof that this processor has them.
pub(super) trait Vectors: Copy {
    /// Bytes of a vector.
    const LEN: usize;
    /// Bytes of shards, or sums of products.
    type Vector: Copy;
    /// A vector prepared for multiplication.
    type Operand: Copy;
    /// A coefficient prepared for multiplication.
    type Multiplier: Copy;

    /// A vector of zeros.
    fn zero(self) -> Self::Vector;
    /// Loads the first [`Self::LEN`] bytes, which must exist.
    fn load(self, bytes: &[u8]) -> Self::Vector;
    /// Overwrites the first [`Self::LEN`] bytes, which must exist.
    fn store(self, vector: Self::Vector, bytes: &mut [u8]);
    /// Prepares a vector for multiplication, for example by splitting its bytes into nibbles.
    fn prepare_operand(self, vector: Self::Vector) -> Self::Operand;
    /// Loads the table or the bit matrix of a coefficient.
    fn prepare_multiplier(self, coefficient: u8) -> Self::Multiplier;
    /// Adds a product to `sum`.
    fn add_product(self, sum: Self::Vector, multiplier: Self::Multiplier, operand: Self::Operand) -> Self::Vector;

    /// Whether adding two products at once is faster, and worth the registers for two inputs.
    const ADDS_PAIRS: bool = false;

    /// Adds two products to `sum`.
    #[inline(always)]
    fn add_two_products(
        self,
        sum: Self::Vector,
        multipliers: (Self::Multiplier, Self::Multiplier),
        operands: (Self::Operand, Self::Operand),
    ) -> Self::Vector {
        self.add_product(self.add_product(sum, multipliers.0, operands.0), multipliers.1, operands.1)
    }
}

/// Computes each output `o` as the sum of `matrix[o][i] * inputs[i]` over all inputs `i`.
///
/// A group has up to `MAX_OUTPUTS` outputs. One step computes `VECTORS_PER_STEP` vectors of each. Groups of 5 or 6
/// would run out of registers, so they compute only `VECTORS_PER_WIDE_STEP`, which is at most `VECTORS_PER_STEP`.
///
/// The caller must be compiled for the instruction set. Everything is inlined into it, so nothing here is a closure.
#[inline(always)]
pub(super) fn combine<
    V: Vectors,
    const MAX_OUTPUTS: usize,
    const VECTORS_PER_STEP: usize,
    const VECTORS_PER_WIDE_STEP: usize,
>(
    cpu: V,
    matrix: &CodingMatrix,
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) {
    let Some(first) = inputs.first() else { return };
    if first.len() >= V::LEN * VECTORS_PER_STEP {
        multiply_blocks::<V, MAX_OUTPUTS, VECTORS_PER_STEP, VECTORS_PER_WIDE_STEP>(cpu, matrix, inputs, outputs);
    } else if first.len() >= V::LEN {
        multiply_blocks::<V, MAX_OUTPUTS, 1, 1>(cpu, matrix, inputs, outputs);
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
    const VECTORS_PER_WIDE_STEP: usize,
>(
    cpu: V,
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
            let (group_outputs, later_outputs) = remaining_outputs.split_at_mut(group.output_count);
            let block = InputBlock { inputs, start, end: end.min(len) };
            match group.output_count {
                1 => block.multiply_group::<V, 1, VECTORS_PER_STEP>(cpu, group, group_outputs),
                2 if MAX_OUTPUTS >= 2 => block.multiply_group::<V, 2, VECTORS_PER_STEP>(cpu, group, group_outputs),
                3 if MAX_OUTPUTS >= 3 => block.multiply_group::<V, 3, VECTORS_PER_STEP>(cpu, group, group_outputs),
                4 if MAX_OUTPUTS >= 4 => block.multiply_group::<V, 4, VECTORS_PER_STEP>(cpu, group, group_outputs),
                5 if MAX_OUTPUTS >= 5 => block.multiply_group::<V, 5, VECTORS_PER_WIDE_STEP>(cpu, group, group_outputs),
                6 if MAX_OUTPUTS >= 6 => block.multiply_group::<V, 6, VECTORS_PER_WIDE_STEP>(cpu, group, group_outputs),
                _ => unreachable!("groups have at most {MAX_OUTPUTS} outputs"),
            }
            remaining_outputs = later_outputs;
        }
        start = end;
        end += BLOCK_BYTES;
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
        cpu: V,
        group: &Group,
        outputs: &mut [&mut [u8]],
    ) {
        let step_len = V::LEN * VECTORS_PER_STEP;
        let last_step_offset = self.inputs[0].len() - step_len;
        // The group stores its part of the matrix transposed: it has one row for each input, with one coefficient for
        // each output.
        let (all_rows, _) = group.coefficients.as_chunks::<OUTPUTS>();
        let mut next_offset = self.start;
        while next_offset < self.end {
            let offset = next_offset.min(last_step_offset);
            let mut sums = [[cpu.zero(); VECTORS_PER_STEP]; OUTPUTS];
            let mut remaining_inputs = self.inputs;
            let mut remaining_rows = all_rows;
            if V::ADDS_PAIRS {
                let (input_pairs, odd_input) = remaining_inputs.as_chunks::<2>();
                let (row_pairs, odd_row) = remaining_rows.as_chunks::<2>();
                for (input_pair, row_pair) in input_pairs.iter().zip(row_pairs) {
                    add_input_pair(cpu, &mut sums, input_pair, row_pair, offset);
                }
                remaining_inputs = odd_input;
                remaining_rows = odd_row;
            }
            for (input, row) in remaining_inputs.iter().zip(remaining_rows) {
                add_input(cpu, &mut sums, input, row, offset);
            }
            store_sums(cpu, &sums, outputs, offset);
            next_offset += step_len;
        }
    }
}

/// Multiplies one step of an input by each output's coefficient in `row`, and adds the products to that output's sums.
#[inline(always)]
fn add_input<V: Vectors, const OUTPUTS: usize, const VECTORS_PER_STEP: usize>(
    cpu: V,
    sums: &mut [[V::Vector; VECTORS_PER_STEP]; OUTPUTS],
    input: &[u8],
    row: &[u8; OUTPUTS],
    offset: usize,
) {
    let operands: [_; VECTORS_PER_STEP] = load(cpu, input, offset);
    for (output_sums, &coefficient) in sums.iter_mut().zip(row) {
        let multiplier = cpu.prepare_multiplier(coefficient);
        for (sum, &operand) in output_sums.iter_mut().zip(&operands) {
            *sum = cpu.add_product(*sum, multiplier, operand);
        }
    }
}

/// Like `add_input`, but for two inputs at once.
#[inline(always)]
fn add_input_pair<V: Vectors, const OUTPUTS: usize, const VECTORS_PER_STEP: usize>(
    cpu: V,
    sums: &mut [[V::Vector; VECTORS_PER_STEP]; OUTPUTS],
    [first_input, second_input]: &[&[u8]; 2],
    [first_row, second_row]: &[[u8; OUTPUTS]; 2],
    offset: usize,
) {
    let first_operands: [_; VECTORS_PER_STEP] = load(cpu, first_input, offset);
    let second_operands: [_; VECTORS_PER_STEP] = load(cpu, second_input, offset);
    for ((output_sums, &first_coefficient), &second_coefficient) in sums.iter_mut().zip(first_row).zip(second_row) {
        let multipliers = (cpu.prepare_multiplier(first_coefficient), cpu.prepare_multiplier(second_coefficient));
        for ((sum, &first), &second) in output_sums.iter_mut().zip(&first_operands).zip(&second_operands) {
            *sum = cpu.add_two_products(*sum, multipliers, (first, second));
        }
    }
}

/// Writes each output's sums to that output, starting at `offset`.
#[inline(always)]
fn store_sums<V: Vectors, const OUTPUTS: usize, const VECTORS_PER_STEP: usize>(
    cpu: V,
    sums: &[[V::Vector; VECTORS_PER_STEP]; OUTPUTS],
    outputs: &mut [&mut [u8]],
    offset: usize,
) {
    let step_len = V::LEN * VECTORS_PER_STEP;
    for (output, output_sums) in outputs.iter_mut().zip(sums) {
        let step_bytes = &mut output[offset..offset + step_len];
        for (&sum, bytes) in output_sums.iter().zip(step_bytes.chunks_exact_mut(V::LEN)) {
            cpu.store(sum, bytes);
        }
    }
}

/// Loads `VECTORS_PER_STEP` vectors of an input from `offset`, prepared for multiplication.
#[inline(always)]
fn load<V: Vectors, const VECTORS_PER_STEP: usize>(
    cpu: V,
    input: &[u8],
    offset: usize,
) -> [V::Operand; VECTORS_PER_STEP] {
    let step_len = V::LEN * VECTORS_PER_STEP;
    let bytes = &input[offset..offset + step_len];
    let mut operands = [cpu.prepare_operand(cpu.zero()); VECTORS_PER_STEP];
    for (operand, bytes) in operands.iter_mut().zip(bytes.chunks_exact(V::LEN)) {
        *operand = cpu.prepare_operand(cpu.load(bytes));
    }
    operands
}
