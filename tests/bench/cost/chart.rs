//! A bar chart in SVG that shows each figure as a share of its target.

use super::figure::{Figure, Outcome};

// Lengths in pixels.
const WIDTH: usize = 960;
const MARGIN: usize = 16;
const HEADER_HEIGHT: usize = 60;
const LINE_HEIGHT: usize = 24;
const BAR_START: usize = 490;
/// The length of a bar that equals its target.
const TARGET_LENGTH: u16 = 120;
/// Longer bars are cut off at this multiple of the target, and end in a point.
const MAX_SHARE: f64 = 2.0;

/// The chart has its own background, so it is readable even if the page does not follow the
/// reader's colour scheme. Blue and orange remain distinct with colour blindness.
const STYLE: &str = "\
svg { --paper: #ffffff; --ink: #1f2328; --met: #0969da; --missed: #d4620a; font: 13px system-ui, sans-serif }
@media (prefers-color-scheme: dark) { svg { --paper: #0d1117; --ink: #e6edf3; --met: #4493f8; --missed: #f0883e } }
text { fill: var(--ink) }
line { stroke: var(--ink); stroke-dasharray: 3 3 }
.paper { fill: var(--paper) }
.met { fill: var(--met) }
.missed { fill: var(--missed) }";
const TITLE: &str = "Cost of hamesh relative to its targets (shorter is better)";

/// Draws the figures that have a target.
pub fn render(figures: &[Figure]) -> String {
    let lines = figures
        .iter()
        .filter_map(|figure| Some((figure.work(), figure.outcome()?)))
        .collect::<Vec<_>>();
    let top = |index| HEADER_HEIGHT + index * LINE_HEIGHT;
    let bars = lines
        .iter()
        .enumerate()
        .map(|(index, (work, outcome))| bar(top(index), work, outcome))
        .collect::<String>();
    let (bottom, target) = (top(lines.len()), BAR_START + usize::from(TARGET_LENGTH));
    let (height, caption) = (bottom + MARGIN, HEADER_HEIGHT - 8);
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">
<title>{TITLE}</title>
<style>
{STYLE}
</style>
<rect class="paper" width="100%" height="100%" rx="6"/>
<text x="{MARGIN}" y="28" font-size="15" font-weight="600">{TITLE}</text>
{bars}<text x="{target}" y="{caption}" text-anchor="middle">target</text>
<line x1="{target}" y1="{HEADER_HEIGHT}" x2="{target}" y2="{bottom}"/>
</svg>
"#
    )
}

fn bar(top: usize, work: &str, outcome: &Outcome) -> String {
    // 0 of a limit of 0 is NaN, which `max` replaces.
    let share = (outcome.value / outcome.limit).max(0.0);
    let length = (share.min(MAX_SHARE) * f64::from(TARGET_LENGTH)).max(1.0);
    let end = if share > MAX_SHARE {
        "l7 7l-7 7"
    } else {
        "v14"
    };
    let label_start = BAR_START as f64 + MAX_SHARE * f64::from(TARGET_LENGTH) + MARGIN as f64;
    format!(
        r#"<g transform="translate(0 {top})">
  <text x="{MARGIN}" y="16">{work}</text>
  <path class="{}" d="M{BAR_START} 5h{length:.1}{end}H{BAR_START}z"/>
  <text x="{label_start}" y="16">{}, {}</text>
</g>
"#,
        outcome.rating(),
        outcome.text,
        outcome.rating(),
    )
}
