//! The look that the node's page and the member's page share.

/// The style sheet.
pub const STYLE: &str = include_str!("look/page.css");

/// The icon, as SVG.
pub const ICON: &str = include_str!("look/icon.svg");
