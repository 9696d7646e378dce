//! What a newcomer could keep for the space that it gives. It is an estimate for an empty vault, before the join.

use super::CREDIT;
use crate::human::rough;
use crate::member::MemberTable;
use crate::planner::{Machine, Planner, for_shards, losses_survived, room_for_shards};
use crate::scheme::ASSUMED_UPTIME;

/// What one offer of space would bring.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Prospect {
    /// The bytes that are given.
    pub given: u64,
    /// Bytes of files that the member could keep without borrowing.
    pub files: u64,
    /// How many machines may be lost then.
    pub losses: usize,
    /// The disk that keeps a part of the offer from being used, such as `the 32 GB of "attic"`.
    pub limit: Option<String>,
}

impl Prospect {
    /// For a machine of the member `zone` that gives so many bytes, perhaps none. A `quota` of 0 is none.
    #[must_use]
    pub fn of(table: &MemberTable, zone: &str, quota: u64, given: u64) -> Self {
        let labels = table.labels();
        let machine = |capacity, zone: &str| Machine { capacity, zone: zone.into(), uptime: ASSUMED_UPTIME };
        let others = table.members().filter(|record| !record.leaving);
        let others = others.map(|it| (machine(it.weight(), it.cert.zone()), labels.get(&it.node()).cloned()));
        let all = Vec::from_iter(others.chain((given > 0).then(|| (machine(given, zone), None))));
        Self::among(&all, (zone, table.has_shares(), quota), given)
    }

    fn among(all: &[(Machine, Option<String>)], (zone, has_shares, quota): (&str, bool, u64), given: u64) -> Self {
        let scheme = Planner::new(all.iter().map(|(machine, _)| machine.clone())).scheme();
        let offered = Vec::from_iter(all.iter().map(|(machine, _)| for_shards(machine.capacity)));
        // No disk takes more than one shard of each stripe.
        let most = room_for_shards(offered.clone(), 1, scheme.n());
        let own = all.iter().zip(&offered).filter(|((machine, _), _)| machine.zone == zone);
        let shards = match quota {
            0 if has_shares => CREDIT * own.map(|(_, bytes)| most.min(*bytes) as f64).sum::<f64>(),
            0 => f64::INFINITY,
            quota => quota as f64,
        };
        let smallest = all.iter().filter_map(|(it, label)| Some((it.capacity, label.as_ref()?))).min();
        Self {
            given,
            files: ((most as f64).min(shards / scheme.n() as f64) * scheme.k() as f64) as u64,
            losses: losses_survived(scheme, all.len()),
            limit: smallest
                .filter(|_| for_shards(given) > most)
                .map(|(size, label)| format!("the {} of {label}", rough(size))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    fn prospect(others: &[u64], given: u64, terms: (&str, bool, u64)) -> Prospect {
        let machine = |size: u64, zone: String| Machine { capacity: size * GB, zone, uptime: ASSUMED_UPTIME };
        let others = others.iter().map(|size| (machine(*size, format!("z{size}")), Some(format!("m{size}"))));
        let own = (given > 0).then(|| (machine(given, terms.0.into()), None));
        Prospect::among(&Vec::from_iter(others.chain(own)), terms, given * GB)
    }

    #[test]
    fn a_small_disk_limits_what_a_large_offer_brings() {
        let whole = prospect(&[300, 107, 32], 536, ("new", false, 0));
        assert_eq!((whole.files / GB, whole.losses), (137, 2));
        assert!(whole.limit.unwrap().ends_with("of m32"));
        let [small, large, larger] = [20, 536, 4000].map(|given| prospect(&[300, 107, 32], given, ("new", true, 0)));
        assert!(small.files < large.files && large.files == larger.files && small.limit.is_none());
    }

    #[test]
    fn without_a_disk_only_a_quota_or_the_same_members_disks_count() {
        let files = |terms| prospect(&[100, 101, 102, 103], 0, terms).files / GB;
        assert_eq!([("new", true, 0), ("new", true, 40 * GB), ("z100", true, 0)].map(files), [0, 20, 33]);
    }
}
