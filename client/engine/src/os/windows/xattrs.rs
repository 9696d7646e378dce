//! Stubs for extended attributes, which Windows lacks. Its alternate data streams and access lists are not stored.

use std::io;
use std::path::Path;

use crate::os::Xattrs;
use crate::vault::attributes::Attributes;

pub(crate) fn xattrs(_: &Path, _: &[String]) -> io::Result<Xattrs> {
    Ok(Xattrs::default())
}

pub(crate) fn set_xattrs(_: &Path, attributes: &Attributes) -> io::Result<()> {
    if attributes.xattrs.is_empty() { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
}
