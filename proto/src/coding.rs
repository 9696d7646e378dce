//! Erasure coding and the integrity of shards: the Reed-Solomon codec, hash trees, audit proofs, and the
//! availability that a scheme gives.
