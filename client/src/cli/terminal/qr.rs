//! Draws QR codes of tokens and recovery sheets with block characters, for a terminal or a printed page. The web UI
//! never shows one.

use qrcode::{Color, EcLevel, QrCode};

/// Light modules around a code. The standard asks for four, but then a token's code would not fit on a screen.
const MARGIN: usize = 2;

/// Renders `text` as a QR code, with two rows of modules in each line. The text is converted to upper case, which QR
/// encodes more compactly. Returns no lines if it is too long.
pub(crate) fn lines(text: &str) -> Vec<String> {
    let Ok(code) = QrCode::with_error_correction_level(text.to_ascii_uppercase(), EcLevel::L) else {
        return Vec::new();
    };
    let inside = MARGIN..MARGIN + code.width();
    let side = code.width() + 2 * MARGIN;
    let is_dark = |x, y| inside.contains(&x) && inside.contains(&y) && code[(x - MARGIN, y - MARGIN)] == Color::Dark;
    let cell = |x, y| match (is_dark(x, y), is_dark(x, y + 1)) {
        (true, true) => '█',
        (true, false) => '▀',
        (false, true) => '▄',
        (false, false) => ' ',
    };
    (0..side).step_by(2).map(|y| (0..side).map(|x| cell(x, y)).collect()).collect()
}
