//! How Potluck's programs treat signals and closed pipes. The client and the node share these rules.

mod os;
pub mod output;
pub mod signals;
