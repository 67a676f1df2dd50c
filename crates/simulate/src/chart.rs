//! SVG charts: horizontal bars and line charts.
//!
//! Text widths are estimated from character counts, because a server may have no fonts to measure.

use std::path::Path;

use plotters::{
    coord::Shift,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use crate::{
    InputError,
    compare::Comparison,
    error::file_error,
    hashes::HashComparison,
    report::{STORE_LOAD_TIMES, Share, Simulation, SweepPoint},
    text,
};

const WIDTH: u32 = 920;
const INK: RGBColor = RGBColor(40, 40, 40);
const FAINT: RGBColor = RGBColor(215, 215, 215);
const LIMIT: RGBColor = RGBColor(170, 60, 60);
/// A palette that most color-blind readers can distinguish (Okabe and Ito, 2008).
const COLOURS: [RGBColor; 4] = [
    RGBColor(0, 114, 178),
    RGBColor(230, 159, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawError = DrawingAreaErrorKind<std::io::Error>;
type DrawResult = Result<(), DrawError>;

/// One data series, drawn in one color.
struct Series {
    label: String,
    values: Vec<Option<f64>>,
}

/// A reference line across the chart: its value and its label.
type ReferenceLine = (f64, &'static str);

const FAIR_SHARE_LINES: [ReferenceLine; 2] = [(1.0, "fair"), (1.2, "120 %")];

/// Builds a series with one value, or none, for each item.
fn series<T, V: Into<Option<f64>>>(label: &str, items: &[T], value: impl Fn(&T) -> V) -> Series {
    Series {
        label: label.to_owned(),
        values: items.iter().map(|item| value(item).into()).collect(),
    }
}

fn write(
    area: &Area<'_>,
    text: &str,
    at: (i32, i32),
    size: u32,
    anchor: HPos,
    colour: RGBColor,
) -> DrawResult {
    let style = TextStyle::from(("sans-serif", size).into_font())
        .color(&colour)
        .pos(Pos::new(anchor, VPos::Center));
    area.draw(&Text::new(text.to_owned(), at, style))
}

fn line(area: &Area<'_>, points: Vec<(i32, i32)>, colour: RGBColor, width: u32) -> DrawResult {
    area.draw(&PathElement::new(points, colour.stroke_width(width)))
}

/// Starts a chart with its background, title and legend.
fn canvas<'a>(
    path: &'a Path,
    height: i32,
    title: &str,
    series: &[Series],
) -> Result<Area<'a>, DrawError> {
    let area = SVGBackend::new(path, (WIDTH, height as u32)).into_drawing_area();
    area.fill(&WHITE)?;
    write(&area, title, (16, 22), 19, HPos::Left, INK)?;
    let (mut x, y) = (16, 50);
    for (series, colour) in series.iter().zip(COLOURS.iter().cycle()) {
        let patch = Rectangle::new([(x, y - 6), (x + 12, y + 6)], colour.filled());
        area.draw(&patch)?;
        write(&area, &series.label, (x + 18, y), 14, HPos::Left, INK)?;
        x += 18 + series.label.chars().count() as i32 * 8 + 24;
    }
    Ok(area)
}

/// Returns the character count of the longest label.
fn longest(labels: &[String]) -> usize {
    let lengths = labels.iter().map(|label| label.chars().count());
    lengths.max().unwrap_or(0)
}

/// Returns about five round axis ticks from 0 to `most`.
fn ticks(most: f64) -> Vec<f64> {
    let rough = most / 5.0;
    let power = 10_f64.powf(rough.log10().floor());
    let step = [1.0, 2.0, 2.5, 5.0, 10.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| *step >= rough)
        .unwrap_or(power * 10.0);
    let mut ticks = Vec::new();
    let mut at = 0.0;
    while at <= most * 1.000_001 {
        ticks.push(at);
        at += step;
    }
    ticks
}

fn tick_text(value: f64) -> String {
    if value >= 1_000.0 {
        return text::grouped(value.round() as u64);
    }
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A horizontal bar chart.
struct Bars<'a> {
    title: &'a str,
    unit: &'a str,
    rows: Vec<String>,
    series: Vec<Series>,
    references: Vec<ReferenceLine>,
    /// The axis maximum. Longer bars are clipped, and their label shows the true value.
    most: f64,
}

fn bars(path: &Path, chart: &Bars<'_>) -> DrawResult {
    let count = chart.series.len() as i32;
    let (bar, gap, top) = (14, 12, 92);
    let row_height = bar * count + gap;
    let height = top + row_height * chart.rows.len() as i32 + 50;
    let left = (longest(&chart.rows) as i32 * 8 + 24).clamp(80, 330);
    let right = WIDTH as i32 - 80;
    let x = |value: f64| left + ((value / chart.most).min(1.0) * f64::from(right - left)) as i32;
    let bottom = height - 44;

    let area = canvas(path, height, chart.title, &chart.series)?;
    for tick in ticks(chart.most) {
        line(&area, vec![(x(tick), top - 8), (x(tick), bottom)], FAINT, 1)?;
        let below = (x(tick), bottom + 12);
        write(&area, &tick_text(tick), below, 13, HPos::Center, INK)?;
    }
    let caption = ((left + right) / 2, bottom + 31);
    write(&area, chart.unit, caption, 13, HPos::Center, INK)?;
    // Draw reference lines before the bars, so that they do not strike through the labels.
    for &(value, label) in &chart.references {
        let at = x(value);
        line(&area, vec![(at, top - 8), (at, bottom)], LIMIT, 1)?;
        write(&area, label, (at, top - 17), 12, HPos::Center, LIMIT)?;
    }
    for (at, name) in (0..).zip(&chart.rows) {
        let y = top + at * row_height;
        let middle = y + bar * count / 2;
        write(&area, name, (left - 10, middle), 14, HPos::Right, INK)?;
        for (place, series) in (0..).zip(&chart.series) {
            let Some(value) = series.values[at as usize] else {
                continue;
            };
            let (from, to) = (y + place * bar + 1, y + (place + 1) * bar - 1);
            let colour = COLOURS[place as usize % COLOURS.len()];
            let body = Rectangle::new(
                [(left, from), (x(value).max(left + 1), to)],
                colour.filled(),
            );
            area.draw(&body)?;
            let beyond = if value > chart.most { " (clipped)" } else { "" };
            let label = format!("{}{beyond}", figure(value));
            let room = x(value) + 7 + 7 * label.len() as i32;
            let ground = Rectangle::new([(x(value) + 3, from), (room, to)], WHITE.filled());
            area.draw(&ground)?;
            let beside = (x(value) + 5, y + place * bar + bar / 2);
            write(&area, &label, beside, 12, HPos::Left, INK)?;
        }
    }
    area.present()
}

fn figure(value: f64) -> String {
    if value >= 100.0 {
        text::grouped(value.round() as u64)
    } else {
        format!("{value:.2}")
    }
}

/// A line chart with evenly spaced x positions.
struct Curves<'a> {
    title: &'a str,
    across: &'a str,
    unit: &'a str,
    steps: Vec<String>,
    series: Vec<Series>,
    references: Vec<ReferenceLine>,
    /// The maximum of the y axis, which starts at 0.
    most: f64,
}

fn curves(path: &Path, chart: &Curves<'_>) -> DrawResult {
    let (height, left, top) = (460, 74, 92);
    let (right, bottom) = (WIDTH as i32 - 150, height - 70);
    let steps = chart.steps.len().max(2) as f64 - 1.0;
    let x = |at: usize| left + (at as f64 / steps * f64::from(right - left)) as i32;
    let y = |value: f64| {
        let part = (value / chart.most).clamp(0.0, 1.0);
        bottom - (part * f64::from(bottom - top)) as i32
    };
    let area = canvas(path, height, chart.title, &chart.series)?;
    write(&area, chart.unit, (16, 74), 13, HPos::Left, INK)?;
    for tick in ticks(chart.most) {
        line(&area, vec![(left, y(tick)), (right, y(tick))], FAINT, 1)?;
        let beside = (left - 8, y(tick));
        write(&area, &tick_text(tick), beside, 13, HPos::Right, INK)?;
    }
    // Skip axis labels that would overlap.
    let room = longest(&chart.steps) * 9;
    let every = (room as f64 * (steps + 1.0) / f64::from(right - left))
        .ceil()
        .max(1.0) as usize;
    for (at, step) in chart.steps.iter().enumerate().step_by(every) {
        line(&area, vec![(x(at), bottom), (x(at), bottom + 5)], INK, 1)?;
        write(&area, step, (x(at), bottom + 17), 13, HPos::Center, INK)?;
    }
    let caption = ((left + right) / 2, bottom + 42);
    write(&area, chart.across, caption, 13, HPos::Center, INK)?;
    for &(value, label) in &chart.references {
        let at = y(value);
        line(&area, vec![(left, at), (right, at)], LIMIT, 1)?;
        write(&area, label, (right + 8, at), 12, HPos::Left, LIMIT)?;
    }
    for (series, colour) in chart.series.iter().zip(COLOURS.iter().cycle()) {
        let points: Vec<(i32, i32)> = series
            .values
            .iter()
            .enumerate()
            .filter_map(|(at, value)| Some((x(at), y((*value)?))))
            .collect();
        line(&area, points.clone(), *colour, 2)?;
        if points.len() <= 40 {
            for point in points {
                area.draw(&Circle::new(point, 4, colour.filled()))?;
            }
        }
    }
    area.present()
}

/// Writes charts into a directory and collects their paths.
struct ChartWriter<'a> {
    directory: &'a Path,
    names: Vec<String>,
}

impl<'a> ChartWriter<'a> {
    fn new(directory: &'a Path) -> Result<Self, InputError> {
        std::fs::create_dir_all(directory).map_err(|source| file_error(directory, source))?;
        Ok(Self {
            directory,
            names: Vec::new(),
        })
    }

    fn draw(
        &mut self,
        name: &str,
        draw: impl FnOnce(&Path) -> DrawResult,
    ) -> Result<(), InputError> {
        let path = self.directory.join(name);
        draw(&path).map_err(|error| file_error(&path, std::io::Error::other(error.to_string())))?;
        self.names.push(path.display().to_string());
        Ok(())
    }
}

fn most(values: impl Iterator<Item = f64>, at_least: f64) -> f64 {
    values.fold(at_least, f64::max)
}

pub(crate) fn simulation(report: &Simulation, directory: &Path) -> Result<Vec<String>, InputError> {
    let mut writer = ChartWriter::new(directory)?;
    writer.draw("shares.svg", |path| shares(report, path))?;
    if !report.events.is_empty() {
        writer.draw("movement.svg", |path| movement(report, path))?;
    }
    for name in ["slots", "tokens"] {
        let points: Vec<_> = report
            .sweep
            .iter()
            .filter(|point| point.name == name)
            .collect();
        if points.len() >= 2 {
            let file = format!("sweep-{name}.svg");
            writer.draw(&file, |path| sweep(report, name, &points, path))?;
        }
    }
    if !report.cache.is_empty() {
        writer.draw("store-load.svg", |path| store_load(report, path))?;
    }
    Ok(writer.names)
}

fn movement(report: &Simulation, path: &Path) -> DrawResult {
    let events = &report.events;
    let fractions = events.iter().map(|event| event.keys.max(event.least));
    let chart = Bars {
        title: "Keys that change owner, compared with the minimum",
        unit: "percent of all keys",
        rows: events.iter().map(|event| event.name.clone()).collect(),
        series: vec![
            series("moved", events, |event| event.keys * 100.0),
            series("minimum", events, |event| event.least * 100.0),
        ],
        references: Vec::new(),
        most: most(fractions.map(|fraction| fraction * 100.0), 1.0),
    };
    bars(path, &chart)
}

/// Plots the maximum load against the number of slots or tokens, whichever `name` says.
fn sweep(report: &Simulation, name: &str, points: &[&SweepPoint], path: &Path) -> DrawResult {
    let (varied, across) = match (name, report.run.live) {
        ("slots", _) => ("slot", "slots"),
        (_, true) => ("token", "tokens at weight 100"),
        (_, false) => ("token", "tokens per unit of weight"),
    };
    let mut references = vec![(1.0, "fair share")];
    if report.hot_key.floor > 1.0 {
        references.push((report.hot_key.floor, "the hottest key alone"));
    }
    let loads = points
        .iter()
        .flat_map(|point| [point.keys.max_over_mean, point.requests_max_over_mean]);
    let title = format!("Maximum owner load by {varied} count");
    let chart = Curves {
        title: &title,
        across,
        unit: "multiple of fair share",
        steps: points
            .iter()
            .map(|point| text::grouped(point.pieces))
            .collect(),
        series: vec![
            series("by keys", points, |point| point.keys.max_over_mean),
            series("by requests", points, |point| point.requests_max_over_mean),
        ],
        references,
        most: most(loads, report.hot_key.floor.max(1.2)) * 1.05,
    };
    curves(path, &chart)
}

/// Plots the four events that raise the backing store's load the most.
fn store_load(report: &Simulation, path: &Path) -> DrawResult {
    let mut loads: Vec<_> = report.cache.iter().collect();
    loads.sort_by(|a, b| b.factor.total_cmp(&a.factor));
    loads.truncate(COLOURS.len());
    let chart = Curves {
        title: "Reads that reach the store after a change",
        across: "time after the change (steps are not to scale)",
        unit: "multiple of baseline store reads",
        steps: STORE_LOAD_TIMES.into_iter().map(span).collect(),
        series: loads
            .iter()
            .map(|load| series(&load.name, &load.later, |later| later.factor))
            .collect(),
        references: vec![(1.0, "before")],
        most: most(loads.iter().map(|load| load.factor), 1.2) * 1.05,
    };
    curves(path, &chart)
}

fn span(seconds: f64) -> String {
    match seconds {
        seconds if seconds < 60.0 => format!("{seconds} s"),
        seconds if seconds < 3_600.0 => format!("{} min", seconds / 60.0),
        seconds => format!("{} h", seconds / 3_600.0),
    }
}

fn shares(report: &Simulation, path: &Path) -> DrawResult {
    let nodes = &report.nodes;
    let all = nodes
        .iter()
        .flat_map(|node| [node.before, node.after])
        .flatten();
    let most = most(all, 1.25);
    let title = "Keys owned by each node, before the first event and after the last";
    let unit = "multiple of fair share by weight";
    if nodes.len() <= 40 {
        let chart = Bars {
            title,
            unit,
            rows: nodes.iter().map(|node| node.name.clone()).collect(),
            series: vec![
                series("before", nodes, |node| node.before),
                series("after", nodes, |node| node.after),
            ],
            references: FAIR_SHARE_LINES.to_vec(),
            most,
        };
        return bars(path, &chart);
    }
    let sorted = |label: &str, of: fn(&Share) -> Option<f64>| {
        let mut values: Vec<f64> = nodes.iter().filter_map(of).collect();
        values.sort_by(|a, b| b.total_cmp(a));
        series(label, &values, |value| *value)
    };
    let before = sorted("before", |node| node.before);
    let after = sorted("after", |node| node.after);
    let count = before.values.len().max(after.values.len());
    let chart = Curves {
        title,
        across: "nodes, most loaded first",
        unit,
        steps: (1..=count).map(|at| at.to_string()).collect(),
        series: vec![before, after],
        references: FAIR_SHARE_LINES.to_vec(),
        most: most * 1.05,
    };
    curves(path, &chart)
}

pub(crate) fn comparison(report: &Comparison, directory: &Path) -> Result<Vec<String>, InputError> {
    let layouts = &report.layouts;
    let rows: Vec<String> = layouts.iter().map(|layout| layout.name.clone()).collect();
    let peaks = layouts.iter().map(|layout| layout.keys.max_over_mean);
    let balance = Bars {
        title: "Maximum and minimum owner load",
        unit: "multiple of fair share, by keys",
        rows: rows.clone(),
        series: vec![
            series("fullest", layouts, |layout| layout.keys.max_over_mean),
            series("emptiest", layouts, |layout| layout.keys.min_over_mean),
        ],
        references: FAIR_SHARE_LINES.to_vec(),
        most: most(peaks.map(|peak| peak.min(3.0)), 1.5),
    };
    let departure = format!("node {} leaves", report.leaves);
    let movement = Bars {
        title: "Keys that change owner when one node joins or leaves",
        unit: "percent of all keys",
        rows,
        series: vec![
            series("a node joins", layouts, |layout| layout.join * 100.0),
            series(&departure, layouts, |layout| layout.leave * 100.0),
        ],
        references: vec![(report.least_join.max(report.least_leave) * 100.0, "least")],
        most: 100.0,
    };
    let mut writer = ChartWriter::new(directory)?;
    writer.draw("balance.svg", |path| bars(path, &balance))?;
    writer.draw("movement.svg", |path| bars(path, &movement))?;
    Ok(writer.names)
}

pub(crate) fn hashes(report: &HashComparison, directory: &Path) -> Result<Vec<String>, InputError> {
    let hashes = &report.hashes;
    let chart = Bars {
        title: "Maximum owner load by hash function, with 160 tokens per node",
        unit: "multiple of fair share",
        rows: hashes.iter().map(|hash| hash.name.clone()).collect(),
        series: vec![
            series("mean of all rings", hashes, |hash| hash.ring_max_over_mean),
            series("worst ring", hashes, |hash| hash.ring_worst),
        ],
        references: FAIR_SHARE_LINES.to_vec(),
        most: most(hashes.iter().map(|hash| hash.ring_worst), 1.5),
    };
    let mut writer = ChartWriter::new(directory)?;
    writer.draw("hashes.svg", |path| bars(path, &chart))?;
    Ok(writer.names)
}
