//! Renders the results of `multiraft bench log append --sweep` for the terminal, as a table and two charts.
//!
//! A sweep runs the append workload for many combinations ("cells") of Raft groups and writer threads. A "figure" is a measured
//! number. Other benchmarks reuse `figure_table` and `over_powers_of_two`.

use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use textplots::{Chart, LabelBuilder, LabelFormat, Plot, Shape};

use super::report::AppendReport;
use super::sweep::Sweep;

/// The width and height of a chart, in Braille dots. One character has two by four dots.
const CHART_DOTS: (u32, u32) = (140, 60);

/// Renders the table and both charts.
pub(super) fn text(sweep: &Sweep) -> String {
    let titled_chart = |title: &str, figure: fn(&AppendReport) -> f64| {
        let legend = legend(sweep, figure);
        format!("{title} over writers{legend}\n{}", chart(sweep, figure))
    };
    format!(
        "{}\n\n{}\n{}",
        table(sweep),
        // `.0` is the `f64` inside a `Figure`.
        titled_chart("appends/s", |cell| cell.appends_per_s.0),
        titled_chart("appends for each fsync", |cell| cell.appends_per_fsync.0),
    )
}

/// Returns a legend that lists the curves by their last value, highest first. The legend is empty if there is only one curve.
fn legend(sweep: &Sweep, figure: impl Fn(&AppendReport) -> f64) -> String {
    // `row` returns the cells with one number of groups, which form one curve.
    let group_counts = sweep.groups().into_iter();
    let last_values =
        group_counts.filter_map(|groups| Some((figure(sweep.row(groups).last()?), groups)));
    let mut last_values: Vec<(f64, u32)> = last_values.collect();
    last_values.sort_by(|a, b| b.0.total_cmp(&a.0));
    let names: Vec<String> = last_values
        .iter()
        .map(|(_, groups)| groups.to_string())
        .collect();
    match &names[..] {
        [] | [_] => String::new(),
        names => format!(
            "; at the right end, from the top: {} groups",
            names.join(", ")
        ),
    }
}

/// Returns an empty table with right-aligned columns.
pub(super) fn figure_table<'a>(header: impl IntoIterator<Item = &'a str>) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY);
    table.set_header(header);
    for column in table.column_iter_mut() {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn table(sweep: &Sweep) -> Table {
    let mut table = figure_table([
        "WRITERS",
        "GROUPS",
        "APPENDS/S",
        "OF A BARE FILE",
        "APPENDS/FSYNC",
        "P50 µs",
        "P99 µs",
        "BYTES/APPEND",
    ]);
    for cell in &sweep.cells {
        // The throughput as a percentage of that of a plain ("raw") file with the same number of writers.
        let share = sweep
            .raw
            .get(&cell.writers)
            .map_or_else(String::new, |raw| {
                format!("{:.0} %", cell.appends_per_s.0 / raw * 100.0)
            });
        table.add_row([
            cell.writers.to_string(),
            cell.groups.to_string(),
            format!("{:.0}", cell.appends_per_s.0),
            share,
            format!("{:.1}", cell.appends_per_fsync.0),
            format!("{:.0}", cell.latency_us.p50.0),
            format!("{:.0}", cell.latency_us.p99.0),
            format!("{:.0}", cell.log_bytes_per_append.0),
        ]);
    }
    table
}

/// Draws one curve for each number of groups. A point's x-value is the number of writers, and its y-value is `figure`.
fn chart(sweep: &Sweep, figure: impl Fn(&AppendReport) -> f64) -> String {
    let curve = |groups| {
        let row = sweep.row(groups);
        row.map(|cell| (f64::from(cell.writers), figure(cell)))
            .collect()
    };
    over_powers_of_two(&sweep.groups().into_iter().map(curve).collect::<Vec<_>>())
}

/// Draws curves of `(x, y)` points as a text chart. The x-axis is logarithmic, with base 2.
pub(super) fn over_powers_of_two(curves: &[Vec<(f64, f64)>]) -> String {
    let dots = |curve: &Vec<(f64, f64)>| {
        curve
            .iter()
            .map(|(x, y)| (to_f32(x.log2()), to_f32(*y)))
            .collect()
    };
    let curves: Vec<Vec<(f32, f32)>> = curves.iter().map(dots).collect();
    let x_values = || curves.iter().flatten().map(|point| point.0);
    let (Some(first), Some(last)) = (x_values().reduce(f32::min), x_values().reduce(f32::max))
    else {
        return String::new();
    };
    if first >= last {
        return "one point is no curve\n".to_owned();
    }
    let highest = curves
        .iter()
        .flatten()
        .map(|point| point.1)
        .fold(1.0, f32::max);
    let shapes: Vec<Shape<'_>> = curves.iter().map(|curve| Shape::Lines(curve)).collect();
    let (width, height) = CHART_DOTS;
    let mut chart = Chart::new_with_y_range(width, height, first, last, 0.0, highest);
    let label = |value: f32| format!("{value:.0}");
    let mut drawn = chart
        .x_label_format(LabelFormat::Custom(Box::new(|log| {
            format!("{:.0}", log.exp2())
        })))
        .y_label_format(LabelFormat::Custom(Box::new(label)));
    for shape in &shapes {
        drawn = drawn.lineplot(shape);
    }
    // `textplots` renders the axes and the curves only on these two calls.
    drawn.axis();
    drawn.figures();
    drawn.to_string()
}

#[expect(clippy::cast_possible_truncation, reason = "dots need no more figures")]
fn to_f32(figure: f64) -> f32 {
    figure as f32
}
