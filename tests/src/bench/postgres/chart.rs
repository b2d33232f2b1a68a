//! An SVG bar chart of the throughput, with one group of bars per workload.
//!
//! The background is transparent, and all colors have enough contrast on both white and black.

use std::fmt::Write as _;

use super::Variant;
use super::results::{Results, Throughput, with_separators};

const TEXT_COLOR: &str = "#767d86";
const POSTGRES_COLOR: &str = "#4a86c5";
const QUORATE_COLOR: &str = "#d9772b";

/// Groups are laid out in a grid with this many columns. All other sizes are in pixels.
const GRID_COLUMNS: usize = 2;
const GROUP_WIDTH: usize = 450;
const LABEL_WIDTH: usize = 152;
const BAR_WIDTH_MAX: f64 = 174.0;
const BAR_HEIGHT: usize = 16;
const ROW_HEIGHT: usize = 22;

const CAPTION: &str = "Operations per second, and the ratio to PostgreSQL on the same network. \
                       Each workload has its own scale.";

/// Draws the replicated systems. In-process reads would dwarf all other bars.
pub(super) fn render(results: &Results) -> String {
    let mut bars = results.throughputs();
    bars.retain(|bar| bar.variant != Variant::Sqlite);
    let groups = Vec::from_iter(bars.chunk_by(|a, b| a.workload == b.workload));
    // A title above the bars, and an empty row below.
    let group_height = (groups.iter().map(|group| group.len()).max().unwrap_or(0) + 2) * ROW_HEIGHT;
    let width = GRID_COLUMNS * GROUP_WIDTH;
    let height = groups.len().div_ceil(GRID_COLUMNS) * group_height + ROW_HEIGHT;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" role="img"
  font-family="Helvetica, Arial, sans-serif" font-size="13" fill="{TEXT_COLOR}">
<title>Throughput of Quorate and PostgreSQL</title>
"#
    );
    for (index, group) in groups.into_iter().enumerate() {
        let (x, y) = (index % GRID_COLUMNS * GROUP_WIDTH, index / GRID_COLUMNS * group_height);
        let _ = writeln!(svg, "<g transform=\"translate({x} {y})\">\n{}</g>", render_group(group));
    }
    let _ = writeln!(svg, r#"<text y="{}">{CAPTION}</text>"#, height - ROW_HEIGHT / 2);
    svg + "</svg>\n"
}

fn render_group(bars: &[Throughput]) -> String {
    let title = bars[0].workload.label();
    let mut svg = format!("<text y=\"15\" font-size=\"15\" font-weight=\"bold\">{title}</text>\n");
    let rate_max = bars.iter().map(|bar| bar.rate).fold(0.0, f64::max);
    for (index, &Throughput { variant, rate, ratio, .. }) in bars.iter().enumerate() {
        let top = (index + 1) * ROW_HEIGHT + 4;
        let baseline = top + BAR_HEIGHT - 3;
        let width = rate / rate_max * BAR_WIDTH_MAX;
        let value_x = LABEL_WIDTH as f64 + width + 6.0;
        let color = if variant == variant.baseline() { POSTGRES_COLOR } else { QUORATE_COLOR };
        let (label, value) = (variant.label(), with_separators(rate));
        let ratio = ratio.map_or_else(String::new, |ratio| {
            format!(r#"<tspan dx="6" font-weight="bold">{ratio:.2}×</tspan>"#)
        });
        let _ = writeln!(
            svg,
            r#"<text y="{baseline}">{label}</text>
<rect x="{LABEL_WIDTH}" y="{top}" width="{width:.1}" height="{BAR_HEIGHT}" rx="2" fill="{color}"/>
<text x="{value_x:.1}" y="{baseline}">{value}{ratio}</text>"#
        );
    }
    svg
}
