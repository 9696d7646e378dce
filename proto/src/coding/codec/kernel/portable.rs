//! The GF(2^8) multiplication loop of the Reed-Solomon codec for processors without special instructions, and for
//! inputs shorter than a vector.
//!
//! A product is a sum of doublings, one for each set bit of the coefficient, and adding is XOR. By Horner's rule, all
//! inputs of an output share their doublings: `3a + 2b = 2(a ^ b) ^ a`. So an output needs seven doublings in total,
//! however many inputs it has.
//!
//! Compilers vectorise these plain loops on every machine. On x86-64 with only SSE2 and 16 MiB of data, this is about
//! 4.5 times as fast as the tables of the crate reed-solomon-erasure for 5+3, 3.5 times for 10+4, and 2.8 times for
//! 16+16.

use reed_solomon_erasure::galois_8;

use super::CodingMatrix;
use super::factors::REDUCTION;

/// The bytes of a *lane*, the part of a shard that one step computes. It is eight SSE2 vectors, so that a sum stays in
/// registers. Half as many was up to a third slower, and twice as many not clearly faster.
const LANE: usize = 128;

/// For each bit of the coefficients of one output, highest first, the inputs whose coefficient has it.
pub(super) type Terms = [Vec<usize>; 8];

/// See [`CodingMatrix::combine`].
pub(super) fn combine(matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    // Split each shard into its whole lanes and a short end.
    let (inputs, input_ends): (Vec<_>, Vec<_>) = inputs.iter().map(|input| input.as_chunks::<LANE>()).unzip();
    let (mut outputs, mut output_ends): (Vec<_>, Vec<_>) =
        outputs.iter_mut().map(|output| output.as_chunks_mut::<LANE>()).unzip();
    let count = inputs.first().map_or(0, |lanes| lanes.len());
    // Compute all outputs for one lane before going on to the next, so that the inputs are read from memory once.
    for position in 0..count {
        for (output, terms) in outputs.iter_mut().zip(&matrix.terms) {
            output[position] = sum(terms, &inputs, position);
        }
    }
    combine_short_shards(matrix, &input_ends, &mut output_ends);
}

/// Like `combine`, for a few bytes. It works byte by byte, with the tables of reed-solomon-erasure.
pub(super) fn combine_short_shards(matrix: &CodingMatrix, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    for (output, row) in outputs.iter_mut().zip(&matrix.rows) {
        output.fill(0);
        for (&coefficient, input) in row.iter().zip(inputs) {
            galois_8::mul_slice_xor(coefficient, input, output);
        }
    }
}

/// Groups the inputs by the bits of their coefficients in `row`, which belongs to one output.
pub(super) fn terms(row: &[u8]) -> Terms {
    std::array::from_fn(|place| (0..row.len()).filter(|&input| row[input] >> (7 - place) & 1 == 1).collect())
}

/// Computes the lane at `position` of one output, by Horner's rule.
#[inline(always)]
fn sum(terms: &Terms, inputs: &[&[[u8; LANE]]], position: usize) -> [u8; LANE] {
    let mut sum = [0; LANE];
    for (place, inputs_with_bit) in terms.iter().enumerate() {
        if place > 0 {
            double(&mut sum);
        }
        for &input in inputs_with_bit {
            let lane = &inputs[input][position];
            sum.iter_mut().zip(lane).for_each(|(sum, byte)| *sum ^= byte);
        }
    }
    sum
}

/// Multiplies each byte by 2 in GF(2^8): it shifts, and reduces an overflow by the field's polynomial.
#[inline(always)]
fn double(lane: &mut [u8; LANE]) {
    for byte in lane {
        let carry = if *byte & 0x80 == 0 { 0 } else { REDUCTION };
        *byte = (*byte << 1) ^ carry;
    }
}
