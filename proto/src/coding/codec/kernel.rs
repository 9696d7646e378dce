//! The inner loop of the erasure code: multiplying a matrix with shards in GF(2^8), by the best available SIMD kernel.
//!
//! A [`SimdLevel`] is an instruction set that was detected at run time, so a value exists only if this processor has
//! the instructions. All levels produce the same bytes. Encoding and rebuilding differ only in the matrix that they
//! pass. All `unsafe` code is in one file per instruction set.

mod factors;
mod fused;
mod portable;

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "x86_64")]
mod gfni_avx2;
#[cfg(target_arch = "aarch64")]
mod neon;
#[cfg(target_arch = "x86_64")]
mod ssse3;

use std::fmt;
use std::sync::OnceLock;

use portable::Terms;

/// An instruction set for the products. Codecs use this machine's best; tests and benchmarks may choose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimdLevel(Kernel);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kernel {
    #[cfg(target_arch = "x86_64")]
    GfniAvx512(avx512::GfniAvx512),
    #[cfg(target_arch = "x86_64")]
    GfniAvx2(gfni_avx2::GfniAvx2),
    #[cfg(target_arch = "x86_64")]
    Avx2(avx2::Avx2),
    #[cfg(target_arch = "x86_64")]
    Ssse3(ssse3::Ssse3),
    #[cfg(target_arch = "aarch64")]
    Neon(neon::Neon),
    Portable,
}

impl SimdLevel {
    /// The best level on this machine.
    #[must_use]
    pub(crate) fn best() -> SimdLevel {
        static BEST: OnceLock<SimdLevel> = OnceLock::new();
        *BEST.get_or_init(|| SimdLevel::all().first().copied().unwrap_or(SimdLevel(Kernel::Portable)))
    }

    /// All levels on this machine, the best first. The last needs no special instructions.
    #[must_use]
    pub fn all() -> Vec<SimdLevel> {
        #[cfg(target_arch = "x86_64")]
        let special = [
            avx512::GfniAvx512::detect().map(Kernel::GfniAvx512),
            gfni_avx2::GfniAvx2::detect().map(Kernel::GfniAvx2),
            avx2::Avx2::detect().map(Kernel::Avx2),
            ssse3::Ssse3::detect().map(Kernel::Ssse3),
        ];
        #[cfg(target_arch = "aarch64")]
        let special = [neon::Neon::detect().map(Kernel::Neon)];
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let special: [Option<Kernel>; 0] = [];
        special.into_iter().flatten().chain([Kernel::Portable]).map(SimdLevel).collect()
    }

    /// Its name, e.g. `GFNI + AVX-512`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self.0 {
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx512(_) => "GFNI + AVX-512",
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx2(_) => "GFNI + AVX2",
            #[cfg(target_arch = "x86_64")]
            Kernel::Avx2(_) => "AVX2",
            #[cfg(target_arch = "x86_64")]
            Kernel::Ssse3(_) => "SSSE3",
            #[cfg(target_arch = "aarch64")]
            Kernel::Neon(_) => "NEON",
            Kernel::Portable => "portable",
        }
    }

    /// Returns how many output shards the kernel computes in one pass, which depends on its registers.
    fn outputs(self) -> usize {
        match self.0 {
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx512(_) => avx512::OUTPUTS,
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx2(_) => gfni_avx2::OUTPUTS,
            #[cfg(target_arch = "x86_64")]
            Kernel::Avx2(_) => avx2::OUTPUTS,
            #[cfg(target_arch = "x86_64")]
            Kernel::Ssse3(_) => ssse3::OUTPUTS,
            #[cfg(target_arch = "aarch64")]
            Kernel::Neon(_) => neon::OUTPUTS,
            Kernel::Portable => 1,
        }
    }
}

impl fmt::Display for SimdLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Debug for SimdLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The coefficient matrix from inputs to outputs, arranged for a level's loop.
pub(super) struct CodingMatrix {
    level: SimdLevel,
    /// The coefficients, row by row.
    rows: Vec<Vec<u8>>,
    /// For the vector loops: the rows in groups, each with its coefficients ordered by input.
    groups: Vec<Group>,
    /// For the portable loop: for each output and each bit, the inputs whose coefficient has that bit.
    terms: Vec<Terms>,
}

/// The rows of the output shards that a kernel computes in one pass.
struct Group {
    output_count: usize,
    coefficients: Vec<u8>,
}

impl CodingMatrix {
    /// Arranges a matrix for `level`. Each row is one output, and has a coefficient for each of at least one input.
    pub(super) fn new<'a>(level: SimdLevel, rows: impl Iterator<Item = &'a [u8]>) -> CodingMatrix {
        let rows: Vec<Vec<u8>> = rows.map(<[u8]>::to_vec).collect();
        if level.0 == Kernel::Portable {
            let terms = rows.iter().map(|row| portable::terms(row)).collect();
            return CodingMatrix { level, rows, groups: Vec::new(), terms };
        }
        // Groups have nearly equal sizes, because a pass over all inputs for a single output is wasteful.
        // For example, with at most 4 outputs in a pass, 5 rows become groups of 3 and 2, not of 4 and 1.
        let group_count = rows.len().div_ceil(level.outputs()).max(1);
        let mut rest = &rows[..];
        let mut groups = Vec::with_capacity(group_count);
        for groups_left in (1..=group_count).rev() {
            let (group, later_rows) = rest.split_at(rest.len().div_ceil(groups_left));
            let input_count = group.first().map_or(0, Vec::len);
            // Transpose the group: first all coefficients of the first input, then those of the second, and so on.
            let coefficients = (0..input_count).flat_map(|input| group.iter().map(move |row| row[input])).collect();
            groups.push(Group { output_count: group.len(), coefficients });
            rest = later_rows;
        }
        CodingMatrix { level, rows, groups, terms: Vec::new() }
    }

    /// `outputs[r] = sum over c of rows[r][c] * inputs[c]`. All slices have the same length, and any alignment.
    pub(super) fn combine(&self, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        if outputs.is_empty() {
            return;
        }
        match self.level.0 {
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx512(kernel) => kernel.combine(self, inputs, outputs),
            #[cfg(target_arch = "x86_64")]
            Kernel::GfniAvx2(kernel) => kernel.combine(self, inputs, outputs),
            #[cfg(target_arch = "x86_64")]
            Kernel::Avx2(kernel) => kernel.combine(self, inputs, outputs),
            #[cfg(target_arch = "x86_64")]
            Kernel::Ssse3(kernel) => kernel.combine(self, inputs, outputs),
            #[cfg(target_arch = "aarch64")]
            Kernel::Neon(kernel) => kernel.combine(self, inputs, outputs),
            Kernel::Portable => portable::combine(self, inputs, outputs),
        }
    }
}

#[cfg(test)]
mod tests;
