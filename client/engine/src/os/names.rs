//! File names as the bytes that a vault stores.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// A borrowed name or path as bytes, and back.
pub trait NameBytes {
    fn as_bytes(&self) -> &[u8];

    fn from_bytes(bytes: &[u8]) -> &Self;
}

impl NameBytes for OsStr {
    fn as_bytes(&self) -> &[u8] {
        OsStrExt::as_bytes(self)
    }

    fn from_bytes(bytes: &[u8]) -> &Self {
        OsStrExt::from_bytes(bytes)
    }
}

/// An owned name or path as bytes, and back.
pub trait OwnedNameBytes {
    fn into_vec(self) -> Vec<u8>;

    fn from_vec(bytes: Vec<u8>) -> Self;
}

impl OwnedNameBytes for OsString {
    fn into_vec(self) -> Vec<u8> {
        OsStringExt::into_vec(self)
    }

    fn from_vec(bytes: Vec<u8>) -> Self {
        OsStringExt::from_vec(bytes)
    }
}
