//! Where data goes: the consistent-hashing ring, the assignment of shards to nodes, the quorums of head replicas, and
//! the choice of the fastest holders for a read.

pub mod assignment;
pub mod link_estimate;
pub mod quorum;
pub mod ring;
