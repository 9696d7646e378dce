//! Gifts: files that one member lets another read where they are stored already.
//!
//! A gift is one stripe with an encrypted *list* of paths, pointers and chunk keys. Its *code* names that stripe and
//! has the list's key. A *record* in the giver's vault makes prunes keep all these stripes until the gift ends.
//! Layouts: FORMAT.md, "Gifts".

pub mod code;
pub mod error;
pub mod giving;
pub mod list;
pub mod receiving;
pub mod record;

pub use self::code::GiftCode;
pub use self::error::GiftError;
pub use self::giving::{Given, Recipient};
pub use self::list::GiftList;
pub use self::receiving::Gift;
pub(crate) use self::record::GiftRecord;
