//! Reads and writes gossip datagrams in the format of foca, the SWIM library, so that they can be checked before foca
//! sees them.
//!
//! A datagram has a header, a 16-bit count, and that many *member updates*. Each update says that one incarnation of a
//! node (a `GossipIdentity`) is alive, suspect or down. A *goodbye* is a datagram in which a stopping node declares
//! itself down.

use bytes::{Buf, BufMut, Bytes};
use foca::{Codec, Member, PostcardCodec, State};

use super::identity::GossipIdentity;

/// Encodes the goodbye of `identity`, which is the same for all peers. foca's own goodbye is addressed to their last
/// known incarnations, which may be outdated, and is sent only a limited number of times.
pub(super) fn write_goodbye(identity: GossipIdentity) -> Option<Bytes> {
    let header = foca::Header { src: identity, src_incarnation: 0, dst: identity, message: foca::Message::Gossip };
    let mut data = Vec::new();
    PostcardCodec.encode_header(&header, &mut data).ok()?;
    // The number of member updates that follow.
    data.put_u16(1);
    PostcardCodec.encode_member(&Member::down(identity), &mut data).ok()?;
    Some(data.into())
}

/// Consumes the count of member updates that follows the header. Returns 0 if the header or the count is damaged.
fn read_update_count(header: Option<foca::Header<GossipIdentity>>, rest: &mut &[u8]) -> u16 {
    if header.is_some() { rest.try_get_u16().unwrap_or(0) } else { 0 }
}

/// Returns the member updates in a datagram, as far as they decode.
pub(super) fn read_members(mut data: &[u8]) -> Vec<Member<GossipIdentity>> {
    let header = PostcardCodec.decode_header(&mut data).ok();
    let count = read_update_count(header, &mut data);
    (0..count).map_while(|_| PostcardCodec.decode_member(&mut data).ok()).collect()
}

/// Returns whether these updates declare their sender's current incarnation down.
pub(super) fn says_goodbye(members: &[Member<GossipIdentity>], sender: &GossipIdentity) -> bool {
    members.iter().any(|member| member.id() == sender && member.state() == State::Down)
}

/// Returns a copy of a datagram with only the member updates that pass `is_wanted`.
pub(super) fn filter_members(data: &[u8], is_wanted: impl Fn(&Member<GossipIdentity>) -> bool) -> Bytes {
    let mut rest = data;
    let header = PostcardCodec.decode_header(&mut rest).ok();
    let header_len = data.len() - rest.len();
    let mut wanted_bytes = Vec::with_capacity(data.len());
    let mut wanted_count: u16 = 0;
    for _ in 0..read_update_count(header, &mut rest) {
        let update_start = rest;
        let Ok(member) = PostcardCodec.decode_member(&mut rest) else { break };
        if is_wanted(&member) {
            let update_len = update_start.len() - rest.len();
            wanted_bytes.extend_from_slice(&update_start[..update_len]);
            wanted_count += 1;
        }
    }
    [&data[..header_len], &wanted_count.to_be_bytes(), &wanted_bytes, rest].concat().into()
}
