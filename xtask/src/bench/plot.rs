//! Draws measurements of kvraft and etcd as line charts in one SVG image.

use std::fmt::{self, Write as _};

pub(super) const SYSTEMS: [(&str, &str); 2] = [("kvraft", "#0969da"), ("etcd", "#bc4c00")];

/// The size of one chart, and the bounds of its plotting area.
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 250.0;
const LEFT: f64 = 50.0;
const RIGHT: f64 = 270.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 205.0;

/// One chart: for each of [`SYSTEMS`], one value per size.
pub(super) struct Panel {
    pub(super) title: &'static str,
    pub(super) series: [Vec<f64>; 2],
}

/// Draws the panels side by side. The sizes are evenly spaced, and each vertical axis starts at 0.
pub(super) fn plot(unit: &str, sizes: &[u64], panels: &[Panel]) -> Result<String, fmt::Error> {
    let width = WIDTH * panels.len() as f64;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {HEIGHT}' \
         font-family='sans-serif' font-size='11' text-anchor='middle'>\n\
         <rect width='100%' height='100%' fill='white'/>\n"
    );
    for (number, panel) in panels.iter().enumerate() {
        writeln!(svg, "<g transform='translate({})'>", WIDTH * number as f64)?;
        draw(&mut svg, unit, sizes, panel)?;
        svg.push_str("</g>\n");
    }
    Ok(svg + "</svg>\n")
}

fn draw(svg: &mut String, unit: &str, sizes: &[u64], panel: &Panel) -> fmt::Result {
    let largest = panel.series.iter().flatten().copied().fold(1.0, f64::max);
    let magnitude = 10_f64.powf(largest.log10().floor());
    let top = (largest / magnitude).ceil() * magnitude;
    let x = |at: usize| LEFT + (RIGHT - LEFT) * at as f64 / (sizes.len().max(2) - 1) as f64;
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * value / top;
    let middle = f64::midpoint(LEFT, RIGHT);
    writeln!(svg, "<text x='{middle}' y='18' font-size='13'>{}</text>", panel.title)?;
    writeln!(svg, "<text x='{middle}' y='{}'>{unit}</text>", BOTTOM + 34.0)?;
    for value in [0.0, top / 2.0, top] {
        let y = y(value);
        writeln!(svg, "<path d='M{LEFT} {y}H{RIGHT}' stroke='#d0d7de'/>")?;
        writeln!(svg, "<text x='{}' y='{}' text-anchor='end'>{value}</text>", LEFT - 8.0, y + 4.0)?;
    }
    for (at, size) in sizes.iter().enumerate() {
        writeln!(svg, "<text x='{:.1}' y='{}'>{size}</text>", x(at), BOTTOM + 17.0)?;
    }
    for ((offset, (name, color)), values) in [-30.0, 30.0].iter().zip(SYSTEMS).zip(&panel.series) {
        writeln!(svg, "<text x='{}' y='36' fill='{color}'>— {name}</text>", middle + offset)?;
        write!(svg, "<polyline fill='none' stroke='{color}' stroke-width='2' points='")?;
        for (at, value) in values.iter().enumerate() {
            write!(svg, "{:.1},{:.1} ", x(at), y(*value))?;
        }
        svg.push_str("'/>\n");
    }
    Ok(())
}
