//! The style sheet and icon that the node's dashboard and the agent's web UI share.

/// The style sheet.
pub const STYLE: &str = include_str!("assets/page.css");

/// The icon, as SVG.
pub const ICON: &str = include_str!("assets/icon.svg");
