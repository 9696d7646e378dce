//! Escapes a vault's file names so that a restore on Windows cannot leave its target folder or write to a device.
//!
//! `..\outside`, `C:x` and `nul` are ordinary names on Linux, but not on Windows. This file makes no system calls, so
//! it is tested on every system. The rules are in FORMAT.md, "Paths from Windows".

/// Most UTF-16 units in a name.
const MAX_NAME_UNITS: usize = 255;

/// The units that a longer name keeps at its beginning and at its end, around a hash.
const KEPT_PREFIX: usize = 200;
const KEPT_SUFFIX: usize = 20;

/// The names of devices. They are reserved with any extension.
const DEVICES: [&str; 6] = ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"];

fn escaped(code: u16) -> impl Iterator<Item = u16> {
    format!("%{code:02X}").into_bytes().into_iter().map(u16::from)
}

/// Decodes WTF-8, which is UTF-8 with lone surrogates, into UTF-16. Each invalid byte becomes `%XX`.
#[must_use]
pub fn wide(mut bytes: &[u8]) -> Vec<u16> {
    let mut units = Vec::with_capacity(bytes.len());
    while let Some(valid) = bytes.utf8_chunks().next().map(|chunk| chunk.valid()) {
        units.extend(valid.encode_utf16());
        bytes = match &bytes[valid.len()..] {
            // These three bytes encode a lone surrogate, which UTF-8 forbids.
            [0xed, high @ 0xa0..=0xbf, low @ 0x80..=0xbf, rest @ ..] => {
                units.push(0xd000 | (u16::from(high & 0x3f) << 6) | u16::from(low & 0x3f));
                rest
            }
            [byte, rest @ ..] => {
                units.extend(escaped((*byte).into()));
                rest
            }
            [] => break,
        };
    }
    units
}

/// Escapes a name so that it means one ordinary entry of a folder. Two names may give the same result, just as two may
/// differ only in case.
#[must_use]
pub(crate) fn safe(name: &[u8]) -> Vec<u16> {
    let units = wide(name);

    // Is the name reserved for a device, such as `nul.txt` or `COM1`?
    let text = String::from_utf16_lossy(&units).to_ascii_uppercase();
    let (stem, extension) = text.split_once('.').unwrap_or((&text, ""));
    let port = ["COM", "LPT"].iter().find_map(|kind| stem.trim_end_matches(' ').strip_prefix(kind));
    let is_device = DEVICES.contains(&stem.trim_end_matches(' '))
        || port.is_some_and(|number| number.parse().is_ok_and(|digit: char| "0123456789¹²³".contains(digit)));
    // `PHOTOS~1` may be the short name of another file, which this one would replace.
    let is_short_name = stem.chars().count() <= 8
        && extension.chars().count() <= 3
        && stem.rsplit_once('~').is_some_and(|(_, number)| number.parse::<u32>().is_ok());

    // Escape the forbidden characters, a final dot or space, a short name's tilde and a device name's first letter.
    let mut safe = Vec::with_capacity(units.len());
    for (at, &unit) in units.iter().enumerate() {
        let is_forbidden = match u8::try_from(unit) {
            Ok(..b' ' | b'<' | b'>' | b':' | b'"' | b'/' | b'\\' | b'|' | b'?' | b'*') => true,
            Ok(b'.' | b' ') => at + 1 == units.len(),
            Ok(b'~') => is_short_name,
            _ => is_device && at == 0,
        };
        if is_forbidden { safe.extend(escaped(unit)) } else { safe.push(unit) }
    }

    // Replace the middle of an overlong name by a hash.
    if safe.len() > MAX_NAME_UNITS {
        safe.splice(
            KEPT_PREFIX..safe.len() - KEPT_SUFFIX,
            format!("%{}%", &blake3::hash(name).to_hex()[..16]).encode_utf16(),
        );
    }
    safe
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{Strategy, any, prop_oneof, proptest};
    use proptest::sample::select;

    use super::*;

    fn shown(name: impl AsRef<[u8]>) -> String {
        String::from_utf16_lossy(&safe(name.as_ref()))
    }

    #[test]
    fn only_what_windows_cannot_hold_changes() {
        for (name, expected) in [
            (r"..\outside", "..%5Coutside"),
            (r"C:\x", "C%3A%5Cx"),
            ("a:stream", "a%3Astream"),
            (".. ", "..%20"),
            ("nul .tar.gz", "%6Eul .tar.gz"),
            ("LPT²", "%4CPT²"),
            ("progra~1", "progra%7E1"),
        ] {
            assert_eq!(shown(name), expected);
        }
        for name in ["100%", ".profile", "null", "com10", "a~", "IMG_0001~2.jpg", " ü😀", &"語".repeat(MAX_NAME_UNITS)]
        {
            assert_eq!(shown(name), name);
        }
        assert_eq!((shown(b"caf\xe9"), safe(b"a\xed\xa0\x80")), ("caf%E9".into(), vec![97, 0xd800]));
    }

    fn names() -> impl Strategy<Value = Vec<u8>> {
        let hard = select(&["..", ".", " ", "\\", "/", ":", "C", "nul", "Com", "1", "~", "?", "\0", "😀"][..]);
        let piece = prop_oneof![8 => hard.prop_map(Vec::from), 1 => vec(any::<u8>(), 1..200)];
        vec(piece, 1..6).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #[test]
        fn any_name_becomes_one_plain_entry(names in vec(names(), 20)) {
            for name in names.iter().map(shown) {
                assert!((1..=MAX_NAME_UNITS).contains(&name.encode_utf16().count()) && !name.ends_with(['.', ' ']), "{name}");
                assert!(!name.contains(|sign| sign < ' ' || r#"<>:"/\|?*"#.contains(sign)), "{name}");
                assert!(!["nul", "Com1"].contains(&name.split('.').next().unwrap().trim_end()), "{name}");
                assert_eq!(shown(&name), name);
            }
        }
    }
}
