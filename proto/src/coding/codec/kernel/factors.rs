//! The tables with which the SIMD kernels of the Reed-Solomon codec multiply bytes by a coefficient in GF(2^8): a bit
//! matrix and two nibble tables for each of the 256 coefficients.
//!
//! They are computed at compile time and fit in the L1 cache, so nothing is prepared per scheme or per call.

/// Added when doubling overflows: the field's polynomial 0x11D without its highest term.
pub(super) const REDUCTION: u8 = 0x1d;

/// For each coefficient the matrix over GF(2) that multiplies a byte with it, as `GF2P8AFFINEQB` takes one: its byte
/// `7 - i` says which bits of the input byte make bit i of the product. (`GF2P8MULB` knows only another polynomial.)
#[cfg(any(target_arch = "x86_64", test))]
pub(super) static MATRICES: [u64; 256] = {
    let mut matrices = [0; 256];
    let mut coefficient = 0;
    while coefficient < 256 {
        let mut matrix = 0u64;
        let mut bit = 0;
        let mut product = coefficient as u8;
        // `product` is the coefficient's product with the byte whose only bit is `bit`: the matrix's column.
        while bit < 8 {
            let mut row = 0;
            while row < 8 {
                if product >> row & 1 == 1 {
                    matrix |= 1 << ((7 - row) * 8 + bit);
                }
                row += 1;
            }
            product = double(product);
            bit += 1;
        }
        matrices[coefficient] = matrix;
        coefficient += 1;
    }
    matrices
};

/// The nibble tables of each coefficient. A byte's product is the sum of its two nibbles' products, and a byte shuffle
/// looks up 16 or more of them at once.
pub(super) static NIBBLE_TABLES: [NibbleTables; 256] = {
    let mut tables = [NibbleTables { low: [0; 16], high: [0; 16] }; 256];
    let mut coefficient = 0;
    while coefficient < 256 {
        let mut nibble = 0;
        while nibble < 16 {
            tables[coefficient].low[nibble] = product(coefficient as u8, nibble as u8);
            tables[coefficient].high[nibble] = product(coefficient as u8, (nibble as u8) << 4);
            nibble += 1;
        }
        coefficient += 1;
    }
    tables
};

/// One coefficient's tables, within one cache line.
#[derive(Clone, Copy)]
#[repr(C, align(32))]
pub(super) struct NibbleTables {
    /// The products with 0 to 15.
    pub(super) low: [u8; 16],
    /// The products with 0, 16, 32 and so on up to 240.
    pub(super) high: [u8; 16],
}

/// Multiplies by 2 in GF(2^8).
const fn double(byte: u8) -> u8 {
    (byte << 1) ^ if byte & 0x80 == 0 { 0 } else { REDUCTION }
}

/// Multiplies in GF(2^8), by shifting and adding.
const fn product(coefficient: u8, byte: u8) -> u8 {
    let mut sum = 0;
    let mut power = coefficient;
    let mut rest = byte;
    while rest > 0 {
        if rest & 1 == 1 {
            sum ^= power;
        }
        power = double(power);
        rest >>= 1;
    }
    sum
}

#[cfg(test)]
mod tests {
    use reed_solomon_erasure::galois_8;

    use super::{MATRICES, NIBBLE_TABLES};

    #[test]
    fn every_product_is_the_crates() {
        for coefficient in 0..=255u8 {
            for byte in 0..=255u8 {
                let expected = galois_8::mul(coefficient, byte);
                let tables = &NIBBLE_TABLES[usize::from(coefficient)];
                assert_eq!(tables.low[usize::from(byte & 15)] ^ tables.high[usize::from(byte >> 4)], expected);
                let rows = MATRICES[usize::from(coefficient)].to_be_bytes();
                let bits = rows.iter().enumerate().map(|(bit, row)| (((row & byte).count_ones() & 1) as u8) << bit);
                assert_eq!(bits.sum::<u8>(), expected);
            }
        }
    }
}
