//! Draws the charts of `cluster simulate --plot`: daily traffic, the share of degraded stripes, and repair times.

use anyhow::Context;
use plotters::coord::Shift;
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::{
    BLUE, Cartesian2d, ChartBuilder, ChartContext, Color, DrawingArea, IntoDrawingArea, LineSeries, RED, Rectangle,
    SVGBackend, WHITE,
};
use potluck_engine::human;
use potluck_node::simulate::SimulationReport;

/// Width and height, in pixels.
const SIZE: (u32, u32) = (900, 960);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Chart<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, RangedCoordf64>>;

/// Returns the three charts as one SVG image.
pub(super) fn draw(report: &SimulationReport) -> anyhow::Result<String> {
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
    charts(&root, report).context("the picture cannot be drawn")?;
    drop(root);
    Ok(svg)
}

fn charts(root: &Area<'_>, report: &SimulationReport) -> anyhow::Result<()> {
    root.fill(&WHITE)?;
    let areas = root.split_evenly((3, 1));
    let days = report.days.len().max(1) as f64;
    let by_day = |value: fn(&potluck_node::simulate::DayStats) -> f64| {
        report.days.iter().zip(1..).map(move |(day, number)| (f64::from(number), value(day))).collect::<Vec<_>>()
    };
    let moved = by_day(|day| day.moved / 1e9);
    let lacking = by_day(|day| day.lacking * 100.0);
    chart(&areas[0], "Moved by a node", "day", "GB a day", days, y_max(&moved))?
        .draw_series(LineSeries::new(moved, &BLUE))?;
    chart(&areas[1], "Stripes that lack shards", "day", "%", days, y_max(&lacking))?
        .draw_series(LineSeries::new(lacking, &RED))?;

    // A histogram of repair times. Its x axis is log2 of the seconds, and each class is 0.25 wide on that axis. A class
    // is the x of its upper edge, with its number of stripes.
    let classes: Vec<(f64, f64)> =
        report.repair_times.buckets().map(|(longest, count)| (longest.log2(), count as f64)).collect();
    let last = classes.last().map_or(1.0, |(longest, _)| *longest);
    let first = classes.first().map_or(0.0, |(longest, _)| longest - 0.25);
    let area = &areas[2];
    let mut builder = ChartBuilder::on(area);
    let mut times = builder
        .caption("Time until a stripe was whole again", ("sans-serif", 18))
        .margin(12)
        .x_label_area_size(36)
        .y_label_area_size(64)
        .build_cartesian_2d(first..last.max(first + 1.0), 0.0..y_max(&classes))?;
    times
        .configure_mesh()
        .y_desc("stripes")
        .x_label_formatter(&|place| human::span(std::time::Duration::from_secs_f64(place.exp2())))
        .draw()?;
    let bars =
        classes.iter().map(|(end, count)| Rectangle::new([(end - 0.25, 0.0), (*end, *count)], BLUE.mix(0.6).filled()));
    times.draw_series(bars)?;
    root.present()?;
    Ok(())
}

/// Returns the top of the y axis for these points.
fn y_max(points: &[(f64, f64)]) -> f64 {
    let y_max = points.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    if y_max > 0.0 { y_max * 1.05 } else { 1.0 }
}

/// Draws the title and axes of a line chart. `width` and `height` are the highest values on the x and y axes.
fn chart<'a, 'b>(
    area: &'a Area<'b>,
    title: &str,
    x_label: &str,
    y_label: &str,
    width: f64,
    height: f64,
) -> anyhow::Result<Chart<'a, 'b>> {
    let mut chart = ChartBuilder::on(area)
        .caption(title, ("sans-serif", 18))
        .margin(12)
        .x_label_area_size(36)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..width, 0.0..height)?;
    chart.configure_mesh().x_desc(x_label).y_desc(y_label).draw()?;
    Ok(chart)
}

#[cfg(test)]
mod tests {
    use potluck_node::simulate::DayStats;

    use super::*;

    #[test]
    fn svg_contains_the_curves() {
        let days = vec![DayStats { moved: 1e9, lacking: 0.1 }, DayStats { moved: 2e9, lacking: 0.0 }];
        let svg = draw(&SimulationReport { days, ..SimulationReport::default() }).unwrap();
        assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"));
        assert!(svg.matches("<polyline").count() >= 2);
        // An empty report can be drawn too.
        assert!(draw(&SimulationReport::default()).is_ok());
    }
}
