//! What this node did and saw lately, for people: figures by the hour, and events in plain words.
//!
//! `changes` finds the events, `follow` is the loop that keeps them, and `json` shows them.

mod changes;
pub(crate) mod follow;
pub(crate) mod history;
mod json;
