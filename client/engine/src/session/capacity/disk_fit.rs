//! Computes how many bytes of files fit into the free space of a set of nodes.
//!
//! Each function takes `free`, the free shard bytes of each node, and returns file bytes, which exclude parity. If too
//! few nodes have space, an upload stores fewer parity shards, down to the scheme's `degraded_minimum` shards in all.
//!
//! The results are estimates. Where a function simplifies, it is conservative: a better placement may fit more.

use potluck_proto::capacity::planner::capacity_for_stripes;
use potluck_proto::stripe::Scheme;

/// Returns the file bytes that uploads can store in the nodes' `free` space. Once the small nodes are full, uploads
/// continue with less parity.
pub(super) fn fit_with_reduced_parity(free: Vec<u64>, scheme: Scheme) -> u64 {
    let with_full_parity = fit_with_full_parity(free.clone(), scheme);
    // Those stripes take at most one shard on each node, which is 1/k of their file bytes. Assume that they take this
    // much on every node.
    let remaining_space = free.into_iter().map(|free| free.saturating_sub(with_full_parity / scheme.k() as u64));
    with_full_parity.saturating_add(capacity_for_stripes(
        remaining_space.collect(),
        scheme.k(),
        scheme.degraded_minimum(),
    ))
}

/// File bytes that fit into the nodes' `free` space. No node takes more than one shard of each stripe.
pub(super) fn fit_with_full_parity(free: Vec<u64>, scheme: Scheme) -> u64 {
    capacity_for_stripes(free, scheme.k(), scheme.n())
}

/// File bytes that fit into half of the nodes' `free` space. A prune moves no more, so that backups keep the other
/// half.
///
/// The shards of a stripe have equal sizes and need separate nodes, so adding up the free space would overrate one
/// large disk among full ones. Instead, this divides the nodes into fixed groups that can each hold a stripe. A group
/// is full when its smallest node is, so nodes of similar size go together, and the smallest ones are left over.
///
/// For example, 2+2 needs groups of 3 nodes. Free space of 10, 20, 40, 60, 80, 100 and 900 gives the groups
/// (80, 100, 900) and (20, 40, 60), and the 10 is left over. With k = 2, the result is (80 / 2 + 20 / 2) * 2 = 100.
pub(super) fn fit_in_half_of_free_space(mut free: Vec<u64>, scheme: Scheme) -> u64 {
    free.sort_unstable();
    // `rchunks_exact` begins with the largest nodes and drops the rest. `nodes[0]` is the smallest of its group.
    let usable_per_group = free.rchunks_exact(scheme.degraded_minimum()).map(|nodes| nodes[0] / 2);
    usable_per_group.fold(0, u64::saturating_add).saturating_mul(scheme.k() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_excludes_parity_and_what_no_other_node_can_match() {
        let file_bytes = |free: &[u64]| fit_with_full_parity(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!(
            [file_bytes(&[100; 6]), file_bytes(&[100, 9000, 100, 100]), file_bytes(&[9000, 90, 90, 90, 90])],
            [300, 200, 240]
        );
        assert_eq!([file_bytes(&[]), file_bytes(&[9000; 3])], [0, 0]);
        assert!(file_bytes(&[u64::MAX; 9]) > 1 << 62);
    }

    #[test]
    fn one_full_node_does_not_stop_puts() {
        let file_bytes = |free: &[u64]| fit_with_reduced_parity(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!(
            [file_bytes(&[100; 6]), file_bytes(&[10, 100, 100, 100]), file_bytes(&[0, 100, 100, 100])],
            [300, 200, 200]
        );
        assert_eq!(file_bytes(&[0, 0, 100, 100]), 0);
    }

    #[test]
    fn one_large_disk_among_full_ones_adds_no_space() {
        let file_bytes = |free: &[u64]| fit_in_half_of_free_space(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([file_bytes(&[100; 6]), file_bytes(&[9000, 100, 10, 0]), file_bytes(&[9000, 9000])], [200, 10, 0]);
    }
}
