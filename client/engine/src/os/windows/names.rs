//! Converts between Windows paths and the bytes that a vault stores. For example, `C:\Photos` is stored as `/C/Photos`.
//!
//! The rules are in FORMAT.md, "Paths from Windows".

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::os::windows::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf, Prefix};

use crate::os::windows_names::{safe, wide};

/// Whether names that differ in case are usually the same.
pub const IGNORES_CASE: bool = true;

/// Converts stored bytes to a name. Bytes that are not valid WTF-8 are escaped as `%XX`.
pub(in crate::os) fn decoded(bytes: &[u8]) -> Cow<'_, OsStr> {
    str::from_utf8(bytes).map_or_else(|_| OsString::from_wide(&wide(bytes)).into(), |text| OsStr::new(text).into())
}

/// Escapes each component of a slash-separated path, so that Windows can hold it. For example, `a:b` becomes `a%3Ab`.
#[must_use]
pub fn to_safe_name(names: &[u8]) -> Cow<'_, OsStr> {
    OsString::from_wide(&Vec::from_iter(names.split(|byte| *byte == b'/').map(safe)).join(&u16::from(b'/'))).into()
}

/// Returns a path's bytes, with slashes between its components.
#[must_use]
pub fn slashed(path: &Path) -> Cow<'_, [u8]> {
    path.as_os_str().as_encoded_bytes().iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect()
}

/// Returns a local path in the form that a snapshot stores. The drive, share or device becomes its first components:
/// `\\nas\all\a` is stored as `/UNC/nas/all/a`, and `\\.\name` as `/DEV/name`.
#[must_use]
pub fn stored(path: &Path) -> Cow<'_, [u8]> {
    let all = slashed(path);
    let Some(Component::Prefix(prefix)) = path.components().next() else { return all };
    let root = match prefix.kind() {
        Prefix::Disk(letter) | Prefix::VerbatimDisk(letter) => vec![letter],
        Prefix::UNC(server, share) | Prefix::VerbatimUNC(server, share) => {
            [b"UNC", server.to_ascii_lowercase().as_encoded_bytes(), share.to_ascii_lowercase().as_encoded_bytes()]
                .join(&b'/')
        }
        Prefix::Verbatim(device) | Prefix::DeviceNS(device) => [b"DEV", device.as_encoded_bytes()].join(&b'/'),
    };
    let rest = &all[prefix.as_os_str().len()..];
    [&b"/"[..], &root, if rest == b"/" { &[] } else { rest }].concat().into()
}

/// Returns the local path for a stored path, with or without its leading slash. Returns `None` if it names neither a
/// drive nor a share.
#[must_use]
pub fn local(key: &[u8]) -> Option<PathBuf> {
    let mut names = key.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    let mut path = match names.next()? {
        [letter @ b'A'..=b'Z'] => PathBuf::from(format!(r"{}:\", char::from(*letter))),
        b"UNC" => OsString::from_iter([
            r"\\".as_ref(),
            &*to_safe_name(names.next()?),
            r"\".as_ref(),
            &*to_safe_name(names.next()?),
            r"\".as_ref(),
        ])
        .into(),
        _ => return None,
    };
    path.extend(names.map(to_safe_name));
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_of_paths_is_fixed() {
        for (path, form) in [(r"C:\", "/C"), (r"D:\a b\ü", "/D/a b/ü"), (r"\\nas\all\a", "/UNC/nas/all/a")] {
            assert_eq!(stored(path.as_ref()), form.as_bytes());
            assert_eq!(local(form.as_bytes()).unwrap().as_os_str(), path);
        }
        for (path, form) in
            [(r"\\?\c:\a", "/C/a"), (r"\\?\UNC\NAS\All", "/UNC/nas/all"), (r"a\b", "a/b"), ("/C/a", "/C/a")]
        {
            assert_eq!(stored(path.as_ref()), form.as_bytes());
        }
        assert_eq!([&b"etc/a"[..], b"c/a", b"UNC/nas", b""].map(local), [const { None }; 4]);
        assert_eq!(local(br"C/a/D:\b").unwrap(), Path::new(r"C:\a\D%3A%5Cb"));
        assert_eq!(local(b"UNC/./pipe/a").unwrap(), Path::new(r"\\%2E\pipe\a"));
        // The standard library does not promise this encoding.
        let lone = OsString::from_wide(&[97, 0xd800]);
        assert!(*stored(lone.as_ref()) == *b"a\xed\xa0\x80" && to_safe_name(b"a\xed\xa0\x80") == lone);
    }
}
