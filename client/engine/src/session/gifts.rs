//! Gifts: files that one member shares with another, who reads them from the stripes in which they are already stored.
//!
//! A gift is one stripe with an encrypted *list* of paths, pointers and chunk keys. Its *code*, which the giver passes
//! on, names that stripe and contains the list's key. A *record* in the giver's vault makes prunes keep the gift's
//! stripes until it expires. See FORMAT.md, "Gifts", for the layouts.

pub mod code;
pub mod error;
pub mod giving;
pub mod list;
pub mod receiving;
pub mod record;

pub use self::code::GiftCode;
pub use self::error::GiftError;
pub use self::giving::{CreatedGift, Recipient};
pub use self::list::GiftList;
pub use self::receiving::ReceivedGift;
pub(crate) use self::record::GiftRecord;
