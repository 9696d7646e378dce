//! What a member can do, each in one place. The page and the terminal only ask, call one of these, and show the result.
//!
//! An operation is made from its request, and changes nothing until its `apply` or `run`. Before that it gives a
//! preview. It reads no terminal and prints nothing, and it reaches this computer through `machine`.

pub(crate) mod erase;
pub(crate) mod govern;
pub(crate) mod invite;
pub(crate) mod leave;
pub(crate) mod selection;
pub(crate) mod setup;
pub(crate) mod space;
