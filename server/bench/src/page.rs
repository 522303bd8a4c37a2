//! Renders benchmark results as SVG charts, and as a self-contained HTML page with charts, a table and the raw data.
//!
//! The benchmarks call this module for `--html` and `--plot`. `page` renders a `Sweep`: the results of the log's append workload for
//! many combinations ("cells") of Raft groups and writer threads.

use plotters::coord::Shift;
use plotters::prelude::*;
use serde::Serialize;

use super::BenchError;
use super::groups::readable;
use super::report::AppendReport;
use super::sweep::Sweep;

const CHART_PIXELS: (u32, u32) = (720, 400);
const PANEL_PIXELS: (u32, u32) = (400, 340);
const LABEL_PIXELS: u32 = 14;
/// The colours of a chart's curves. They repeat if there are more curves.
const COLOURS: [RGBColor; 6] = [
    RGBColor(31, 119, 180),
    RGBColor(214, 39, 40),
    RGBColor(44, 160, 44),
    RGBColor(148, 103, 189),
    RGBColor(255, 127, 14),
    RGBColor(23, 190, 207),
];
const STYLE: &str = "body{font:15px sans-serif;max-width:1500px;margin:2em auto;padding:0 1em;\
    background:#fff;color:#222}figure{display:inline-block;margin:0 1em 1em 0}svg{max-width:100%;\
    height:auto}table{border-collapse:collapse}th,td{padding:.2em .8em;text-align:right;\
    border-bottom:1px solid #ddd}";

/// One line of a chart.
pub(super) struct Curve {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// The label of a chart's x-axis.
#[derive(Debug, Clone, Copy)]
pub(super) struct Axis(pub(super) &'static str);

/// Renders an HTML page with the given charts, the table as preformatted text, and the data.
pub(super) fn html_page(
    title: &str,
    axis: Axis,
    charts: Vec<(&str, Vec<Curve>)>,
    table: &str,
    data: &impl Serialize,
) -> Result<String, BenchError> {
    let mut body = Vec::new();
    for (name, curves) in charts {
        body.push(figure(name, axis, SeriesLabelPosition::UpperLeft, &curves)?);
    }
    body.push(format!("<pre>{table}</pre>"));
    document(title, &body, data)
}

/// Renders an HTML document from the lines of its body. The data is embedded as JSON, for readers who want other charts.
fn document(title: &str, body: &[String], data: &impl Serialize) -> Result<String, BenchError> {
    let (body, data) = (body.join("\n"), serde_json::to_string(data));
    let data = data.map_err(|error| BenchError::Drawing(error.to_string()))?;
    Ok(format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <title>{title}</title><style>{STYLE}</style></head><body>\n<h1>{title}</h1>\n{body}\n\
         <script type=\"application/json\" id=\"data\">{data}</script>\n</body></html>\n"
    ))
}

/// Renders the HTML page for a sweep of the append workload.
pub(super) fn page(sweep: &Sweep) -> Result<String, BenchError> {
    let mut body = vec![format!("<p>{}</p>", description(sweep))];
    let mut rates = curves(sweep, |cell| cell.appends_per_s.0);
    // `raw` is the baseline: the appends per second of a plain file, by the number of writers.
    if !sweep.raw.is_empty() {
        let raw = sweep.raw.iter();
        rates.push(Curve {
            name: "a bare file".to_owned(),
            points: raw
                .map(|(&writers, &rate)| (writers.into(), rate))
                .collect(),
        });
    }
    for (title, legend, curves) in [
        ("Appends per second", SeriesLabelPosition::UpperLeft, rates),
        (
            "Appends for each fsync",
            SeriesLabelPosition::UpperLeft,
            curves(sweep, |cell| cell.appends_per_fsync.0),
        ),
        (
            "Median latency of an append, µs",
            SeriesLabelPosition::UpperLeft,
            curves(sweep, |cell| cell.latency_us.p50.0),
        ),
        (
            "99th percentile of the latency, µs",
            SeriesLabelPosition::UpperLeft,
            curves(sweep, |cell| cell.latency_us.p99.0),
        ),
        (
            "Bytes written to the log for each append",
            SeriesLabelPosition::UpperRight,
            curves(sweep, |cell| cell.log_bytes_per_append.0),
        ),
    ] {
        body.push(figure(title, Axis("writers"), legend, &curves)?);
    }
    body.push(table(sweep));
    document("multiraft bench log append", &body, &sweep.cells)
}

/// Returns the paragraph that describes the workload at the top of the page.
fn description(sweep: &Sweep) -> String {
    sweep.cells.first().map_or_else(String::new, |cell| {
        format!(
            "Threads (writers) append {} entries of {} bytes to their groups in turn, and each waits \
             until its append is durable. {} s for each point; both axes are logarithmic.",
            cell.batch, cell.payload, cell.seconds.0
        )
    })
}

/// Returns one curve for each number of groups. A point's x-value is the number of writers, and its y-value is `metric`.
fn curves(sweep: &Sweep, metric: impl Fn(&AppendReport) -> f64) -> Vec<Curve> {
    let curve = |groups| {
        let row = sweep.row(groups);
        let points = row.map(|cell| (f64::from(cell.writers), metric(cell)));
        Curve {
            name: match groups {
                1 => "1 group".to_owned(),
                _ => format!("{groups} groups"),
            },
            points: points
                .filter(|point| point.1 > 0.0 && point.1.is_finite())
                .collect(),
        }
    };
    sweep.groups().into_iter().map(curve).collect()
}

/// Renders one chart as an HTML `<figure>`.
fn figure(
    title: &str,
    axis: Axis,
    legend: SeriesLabelPosition,
    curves: &[Curve],
) -> Result<String, BenchError> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, CHART_PIXELS).into_drawing_area();
    let drawn = draw(&area, title, axis, legend, curves);
    drawn.map_err(|error| BenchError::Drawing(error.to_string()))?;
    drop(area); // completes the SVG document
    Ok(format!("<figure>{svg}</figure>"))
}

/// Renders an SVG image of three charts side by side.
pub(super) fn panels(axis: Axis, charts: &[(&str, [Curve; 2]); 3]) -> Result<String, BenchError> {
    let (mut svg, (width, height)) = (String::new(), PANEL_PIXELS);
    let area = SVGBackend::with_string(&mut svg, (3 * width, height)).into_drawing_area();
    for (panel, (title, curves)) in area.split_evenly((1, 3)).iter().zip(charts) {
        let drawn = draw(panel, title, axis, SeriesLabelPosition::UpperLeft, curves);
        drawn.map_err(|error| BenchError::Drawing(error.to_string()))?;
    }
    drop(area); // completes the SVG document
    Ok(svg)
}

/// Draws a chart with two logarithmic axes.
fn draw(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    title: &str,
    Axis(x_label): Axis,
    legend: SeriesLabelPosition,
    curves: &[Curve],
) -> Result<(), Box<dyn std::error::Error>> {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let (min_y, max_y) = axis_range(points().map(|point| point.1));
    let (min_x, max_x) = axis_range(points().map(|point| point.0));
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(area)
        .caption(title, ("sans-serif", 20))
        .margin(10)
        .margin_right(25)
        .x_label_area_size(40)
        .y_label_area_size(80)
        .build_cartesian_2d(
            (min_x..max_x).log_scale().base(2.0),
            // The factor leaves a margin above and below the curves.
            (min_y / 1.2..max_y * 1.2).log_scale(),
        )?;
    let font = ("sans-serif", LABEL_PIXELS);
    chart
        .configure_mesh()
        .x_desc(x_label)
        .label_style(font)
        .x_label_formatter(&|x| format!("{x:.0}"))
        .y_label_formatter(&|value| tick_label(*value))
        .light_line_style(WHITE)
        .draw()?;
    for (nth, curve) in curves.iter().enumerate() {
        let colour = COLOURS[nth % COLOURS.len()];
        let line = LineSeries::new(curve.points.iter().copied(), colour.stroke_width(2));
        chart
            .draw_series(line.point_size(3))?
            .label(&curve.name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2)));
    }
    chart
        .configure_series_labels()
        .position(legend)
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK.mix(0.3))
        .label_font(font)
        .draw()?;
    Ok(())
}

/// Labels only the ticks that start with 1, 2 or 5. Labels on all ticks of a logarithmic axis would overlap.
fn tick_label(value: f64) -> String {
    if format!("{value:.0e}").starts_with(['1', '2', '5']) {
        readable(value)
    } else {
        String::new()
    }
}

/// Returns the range of an axis for these values. The upper end is at least twice the lower end.
fn axis_range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let (low, high) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| {
        (low.min(value), high.max(value))
    });
    if low.is_finite() && high.is_finite() {
        (low, high.max(low * 2.0))
    } else {
        (1.0, 2.0)
    }
}

fn table(sweep: &Sweep) -> String {
    let head = "<table><tr><th>writers<th>groups<th>appends/s<th>appends/fsync<th>p50 µs<th>p99 µs\
             <th>p99.9 µs<th>max µs<th>bytes/append<th>CPU s/million</tr>\n";
    let row = |cell: &AppendReport| {
        let latency = &cell.latency_us;
        format!(
            "<tr><td>{}<td>{}<td>{:.0}<td>{:.1}<td>{:.0}<td>{:.0}<td>{:.0}<td>{:.0}<td>{:.0}\
                 <td>{:.1}</tr>\n",
            cell.writers,
            cell.groups,
            cell.appends_per_s.0,
            cell.appends_per_fsync.0,
            latency.p50.0,
            latency.p99.0,
            latency.p999.0,
            latency.max.0,
            cell.log_bytes_per_append.0,
            cell.cpu_s_per_million_appends.0
        )
    };
    let rows: String = sweep.cells.iter().map(row).collect();
    format!("{head}{rows}</table>")
}
