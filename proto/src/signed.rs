//! The envelope that certificates and other small signed records share: their fields, then a signature over those.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::key::{PublicKey, SIGNATURE_LEN, SecretKey, SignatureContext};

/// The longest certificate or other signed record, in bytes.
pub const CERT_LIMIT: usize = 1024;

/// Appends `signer`'s signature over all that `encoder` holds.
pub(crate) fn seal(mut encoder: Encoder, context: SignatureContext, signer: &SecretKey) -> Bytes {
    let signature = signer.sign(context, encoder.as_slice());
    encoder.raw(&signature);
    encoder.into_bytes().into()
}

/// Verifies that `bytes` end with `signer`'s signature over the rest.
pub(crate) fn check(
    bytes: &[u8],
    context: SignatureContext,
    signer: PublicKey,
    what: &'static str,
) -> Result<(), DecodeError> {
    let split = bytes.len().checked_sub(SIGNATURE_LEN).ok_or(DecodeError::Truncated {
        field: "signature",
        needed: SIGNATURE_LEN,
        left: bytes.len(),
    })?;
    signer.verify(context, &bytes[..split], &bytes[split..]).map_err(|_| DecodeError::Signature(what))
}

/// Returns a decoder for the fields before the signature, without verifying it. `what` names the record in errors.
pub(crate) fn signed_part<'a>(bytes: &'a [u8], what: &'static str) -> Result<Decoder<'a>, DecodeError> {
    if bytes.len() > CERT_LIMIT {
        return Err(DecodeError::Invalid { field: what, why: "longer than its limit" });
    }
    let split = bytes.len().checked_sub(SIGNATURE_LEN).ok_or(DecodeError::Truncated {
        field: what,
        needed: SIGNATURE_LEN,
        left: bytes.len(),
    })?;
    Ok(Decoder::new(&bytes[..split]))
}
