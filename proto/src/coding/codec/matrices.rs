//! The coding matrices: the coefficients that compute any shard of a stripe from k chosen ones.
//!
//! They are obtained through the public interface of reed-solomon-erasure, by letting it reconstruct unit vectors. The
//! resulting bytes are the coefficients. So that library remains the only definition of the code.

use std::collections::BTreeMap;
use std::sync::Arc;

use reed_solomon_erasure::galois_8::ReedSolomon;

use super::kernel::{CodingMatrix, SimdLevel};
use crate::stripe::Scheme;
use crate::sync::Mutex;

/// The most cached matrices per scheme, at up to 16 KiB each. While a few nodes are away, few loss patterns occur.
const MAX_CACHED_MATRICES: usize = 32;

/// The coefficients of every shard of a stripe, for one choice of k shards to make it from.
struct DecodingMatrix {
    k: usize,
    rows: Vec<u8>,
}

impl DecodingMatrix {
    /// The coefficients that make shard `index` from the chosen ones, in their order.
    fn row(&self, index: usize) -> &[u8] {
        &self.rows[index * self.k..][..self.k]
    }
}

/// Computes and caches the matrices of one scheme.
pub(crate) struct MatrixCache {
    scheme: Scheme,
    level: SimdLevel,
    /// The crate's code; `None` for m = 0, which the crate does not support.
    code: Option<ReedSolomon>,
    parity: CodingMatrix,
    /// Keyed by the bits of the chosen indices.
    matrices: Mutex<BTreeMap<u128, Arc<DecodingMatrix>>>,
}

impl MatrixCache {
    #[expect(
        clippy::expect_used,
        reason = "a Scheme has 1 <= k, k + m <= 128, which is all that the crate asks for m > 0"
    )]
    pub(crate) fn new(scheme: Scheme, level: SimdLevel) -> MatrixCache {
        let code = (scheme.m() > 0).then(|| ReedSolomon::new(scheme.k(), scheme.m()).expect("k and m are in range"));
        let data: Vec<usize> = (0..scheme.k()).collect();
        let from_data = compute_matrix(scheme, code.as_ref(), &data);
        let parity = CodingMatrix::new(level, (scheme.k()..scheme.n()).map(|index| from_data.row(index)));
        MatrixCache { scheme, level, code, parity, matrices: Mutex::new(BTreeMap::new()) }
    }

    /// The rows that compute the parity shards from the data shards.
    pub(crate) fn parity_rows(&self) -> &CodingMatrix {
        &self.parity
    }

    /// The rows that compute the `wanted` shards from the `chosen` ones: k distinct indices below n, ascending.
    pub(crate) fn rows(&self, chosen: &[usize], wanted: &[usize]) -> CodingMatrix {
        let matrix = self.matrix(chosen);
        CodingMatrix::new(self.level, wanted.iter().map(|&index| matrix.row(index)))
    }

    fn matrix(&self, chosen: &[usize]) -> Arc<DecodingMatrix> {
        let bits = chosen.iter().fold(0u128, |bits, index| bits | 1 << index);
        let cached = self.matrices.lock().get(&bits).cloned();
        if let Some(matrix) = cached {
            return matrix;
        }
        let matrix = Arc::new(compute_matrix(self.scheme, self.code.as_ref(), chosen));
        let mut matrices = self.matrices.lock();
        if matrices.len() >= MAX_CACHED_MATRICES {
            matrices.pop_first();
        }
        matrices.insert(bits, matrix.clone());
        matrix
    }
}

/// Computes a matrix by reconstructing all shards from unit vectors at the `chosen` indices.
#[expect(clippy::expect_used, reason = "k shards of equal length, not empty, are all that the crate asks")]
fn compute_matrix(scheme: Scheme, code: Option<&ReedSolomon>, chosen: &[usize]) -> DecodingMatrix {
    let k = scheme.k();
    let mut shards: Vec<Option<Vec<u8>>> = vec![None; scheme.n()];
    for (position, &index) in chosen.iter().enumerate() {
        let mut unit = vec![0u8; k];
        unit[position] = 1;
        shards[index] = Some(unit);
    }
    if let Some(code) = code {
        code.reconstruct(&mut shards).expect("k shards are there");
    }
    let rows = shards.into_iter().flatten().flatten().collect();
    DecodingMatrix { k, rows }
}
