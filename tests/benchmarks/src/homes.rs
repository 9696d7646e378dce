//! A first backup and a restore among homes with 20 Mbit/s up, with and without helpers. Time is virtual.

mod reading;

use std::time::Duration;

use anyhow::Result;
use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use potluck_tests::homes::{Cost, Homes, between};
use potluck_tests::sim;
use potluck_tests::vaults::noise;

use super::load::plain;
use super::{Effort, Figure, Goal};

const SEED: u64 = 7;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let (file, mut figures) = (noise(SEED, effort.bytes(300 << 20, 24 << 20) as usize), Vec::new());
    let mbits = |cost: Cost| file.len() as f64 * 8e-6 / cost.seconds;
    for count in [5, 8] {
        let ((helped, restore), (direct, _)) = (among(count, None, &file)?, among(count, Some(ByteSize(0)), &file)?);
        let figure = |case: &str, value, unit| plain(&format!("{count} homes: {case}"), value, unit);
        figures.extend([
            Figure {
                floor: Some(mbits(direct)),
                goal: Some(Goal::AtLeast(1.5)),
                ..figure("backup, beside sending directly", mbits(helped), "Mb/s")
            },
            Figure {
                floor: Some(1.0),
                goal: Some(Goal::AtMost(1.15)),
                ..figure("bytes up for each byte", helped.own, "x")
            },
            figure("the same without helpers", direct.own, "x"),
            figure("restore", mbits(restore), "Mb/s"),
            figure("bytes down for each byte", restore.others, "x"),
        ]);
    }
    figures.extend(reading::run(effort)?);
    Ok(figures)
}

fn among(count: usize, helper_budget: Option<ByteSize>, file: &[u8]) -> Result<(Cost, Cost)> {
    sim::run(SEED, between(), Duration::from_secs(86_400), |network| async move {
        let homes = Homes::new(network, SEED, count, Settings { helper_budget, ..Settings::default() }).await?;
        Ok((homes.store("file", file).await?, homes.restore("file", file).await?))
    })
}
