//! The QUIC application error codes with which connections and streams are closed. They are part of the wire format
//! (proto/FORMAT.md).

use quinn::VarInt;

/// The connection is not needed.
pub(crate) const UNUSED: VarInt = VarInt::from_u32(0);
/// The process is stopping.
pub(crate) const STOPPING: VarInt = VarInt::from_u32(1);
/// The other side was refused; the reason is the name of the error's code.
pub(crate) const REFUSED: VarInt = VarInt::from_u32(2);
/// For streams: the sender will not finish, or the receiver does not want the rest.
pub(crate) const CANCELLED: VarInt = VarInt::from_u32(3);
