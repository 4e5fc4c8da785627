//! Checks a run with a million events: load time, frame time, and visibility of rare events.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::browser::Browser;

/// Load time limit in milliseconds: three times the time on an idle machine.
const OPEN_MS_MAX: f64 = 9_000.0;

/// Limit for the p95 frame time while panning and zooming, in milliseconds: three times the usual
/// two frames at 60 Hz.
const FRAME_MS_MAX: f64 = 100.0;

/// The best of this many attempts counts, because other load can only slow the viewer down.
const ATTEMPTS: usize = 8;

/// The maximum page size.
const PAGE_SIZE_BYTES_MAX: u64 = 15_000_000;

/// The minimum number of events in the run.
const EVENT_COUNT_MIN: u64 = 1_000_000;

/// Five servers under every kind of fault, with enough load for a million events.
const RUN: &str = "sim -n 5 --clients 64 --ops-max 1200 --seconds 600";

/// Seeds to try in order. A cluster that is slow or ends early records too few events.
const SEEDS: [&str; 5] = ["7", "11", "12", "13", "5"];

/// Every kind of fault.
const FAULTS: [&str; 29] = [
    "crash",
    "power",
    "kill",
    "rolling",
    "fuse",
    "pause",
    "suspend",
    "jump",
    "drift",
    "slow",
    "stall",
    "sync-error",
    "write-error",
    "full",
    "disconnect",
    "partition",
    "block",
    "clog",
    "loss",
    "duplicate",
    "reorder",
    "corrupt",
    "rot",
    "members",
    "regrow",
    "transfer",
    "replace",
    "stop",
    "usurp",
];

/// Generates the page and opens it.
///
/// Under this load, the clients of some seeds do not finish in time, which the verdict reports as
/// lack of progress. Other checks cover that; here it is just more to display.
pub(super) fn open(browser: &Browser, binary: &Path, folder: &Path) -> Result<PathBuf> {
    let page = folder.join("million.html");
    for seed in SEEDS {
        let mut command = Command::new(binary);
        command.args(RUN.split(' ')).args(["--seed", seed, "--html"]).arg(&page);
        command.arg(format!("--faults={}", FAULTS.join(",")));
        let done = command.output().context("starting the simulation")?;
        ensure!(page.exists(), "no page: {}", String::from_utf8_lossy(&done.stderr));
        browser.open(&page, "")?;
        let run = browser.run("const { run } = app.stage; return [run.count, run.command]")?;
        println!("{}: {} events", run[1], run[0]);
        if run[0].as_u64().is_some_and(|count| EVENT_COUNT_MIN <= count) {
            return Ok(page);
        }
    }
    bail!("no seed of {SEEDS:?} gives {EVENT_COUNT_MIN} events")
}

/// Opens, pans and zooms the page, and compares the timings with the limits.
pub(super) fn fast_enough(browser: &Browser, page: &Path) -> Result<()> {
    let size = std::fs::metadata(page)?.len();
    ensure!(size <= PAGE_SIZE_BYTES_MAX, "the page has {size} bytes");
    let number = |value: &Value| value.as_f64().context("a number");
    let (mut open_ms, mut p95) = (f64::INFINITY, f64::INFINITY);
    for _ in 0..ATTEMPTS {
        let opened = number(&browser.run("return app.opened")?)?;
        let frames = browser.run(MOVE)?;
        println!(
            "{:.1} MB: open in {opened:.0} ms; ms between frames while it moves: median {:.1}, \
             p95 {:.1}, worst {:.1}; p95 while it moves as a whole, zooms in, moves to and fro, \
             zooms in, moves close up, zooms out: {}",
            size as f64 / 1e6,
            number(&frames[0])?,
            number(&frames[1])?,
            number(&frames[2])?,
            frames[3],
        );
        (open_ms, p95) = (open_ms.min(opened), p95.min(number(&frames[1])?));
        if open_ms <= OPEN_MS_MAX && p95 <= FRAME_MS_MAX {
            return Ok(());
        }
        browser.open(page, "")?;
    }
    bail!("it takes {open_ms} ms to open, and the 95th percentile of frame times is {p95} ms")
}

/// Script that zooms in to a thousandth and out again, panning at several levels. Returns the
/// median, p95 and maximum frame time, and the p95 of each phase.
const MOVE: &str = "return new Promise((done) => {
    const times = []; let before = null; let frame = 0;
    const tick = (now) => {
        if (before !== null) times.push(now - before);
        before = now;
        frame += 1;
        if (frame > 300) {
            const at = (list, share) => {
                const sorted = list.toSorted((left, right) => left - right);
                return sorted[Math.floor((sorted.length - 1) * share)];
            };
            const phases = [0, 1, 2, 3, 4, 5].map((phase) =>
                Math.round(at(times.slice(phase * 50, phase * 50 + 50), 0.95)));
            done([at(times, 0.5), at(times, 0.95), at(times, 1), phases]);
            return;
        }
        const phase = Math.floor(frame / 50);
        if (phase === 0) app.pan(0.02);
        else if (phase === 1 || phase === 3) app.zoom(0.9);
        else if (phase === 2) app.pan(frame % 2 ? 0.05 : -0.03);
        else if (phase === 4) app.pan(0.04);
        else app.zoom(1 / 0.85);
        requestAnimationFrame(tick);
    };
    app.whole();
    requestAnimationFrame(tick);
});";

/// Checks that every fault, election and violation in view is painted at every zoom level.
pub(super) fn nothing_rare_is_hidden(browser: &Browser) -> Result<()> {
    let looked = browser.run(LOOK)?;
    let (count, missing) = (looked[0].as_u64().context("a count")?, &looked[1]);
    ensure!(missing == &json!([]), "these are not seen: {missing}");
    ensure!(100 < count, "only {count} were looked at");
    println!("{count} rare events looked for at several zooms, all seen");
    Ok(())
}

/// Script that searches for each rare event's colour near its expected position. Returns the number
/// checked and the missing ones.
const LOOK: &str = "
    const { painter, history, run, canvas } = app.stage;
    const ratio = canvas.width / painter.width;
    const rgb = (color) => {
        const probe = new OffscreenCanvas(1, 1).getContext('2d');
        probe.fillStyle = color; probe.fillRect(0, 0, 1, 1);
        return probe.getImageData(0, 0, 1, 1).data;
    };
    app.escape();
    let count = 0; const missing = [];
    const seen = (x, y, color) => {
        const shown = y - app.stage.scroll.scrollTop;
        const [left, top] = [Math.round((x - 7) * ratio), Math.round((shown - 21) * ratio)];
        const { data } = painter.context.getImageData(left, top, 14 * ratio, 42 * ratio);
        const [r, g, b] = rgb(color);
        for (let at = 0; at < data.length; at += 4) {
            const far = Math.abs(data[at] - r) + Math.abs(data[at + 1] - g)
                + Math.abs(data[at + 2] - b);
            if (far < 24) return true;
        }
        return false;
    };
    const names = { leader: 'leader', election: 'election', fault: 'fault', down: 'ink',
        start: 'client', snapshot: 'snapshot', trouble: 'ink', members: 'members' };
    // The faults end before the run does.
    const begin = run.at[history.marks[Math.floor(history.marks.length * 0.4)]];
    for (const share of [1, 0.1, 0.01, 0.001]) {
        const span = (app.end - app.begin) * share;
        app.show(begin, begin + span);
        const { scroll } = app.stage;
        // Also check the lanes below the window.
        for (let top = 0; top < scroll.scrollHeight; top += scroll.clientHeight - 60) {
            scroll.scrollTop = top;
            app.render();
            const { from, to } = painter.span;
            for (const event of history.marks) {
                const at = run.at[event];
                const lane = painter.layout.byNode.get(run.node[event]);
                const x = painter.x(at);
                if (!lane || at < from || at > to || x < 160 || x > painter.width - 8) continue;
                const shown = lane.middle - scroll.scrollTop;
                if (shown < 21 || scroll.clientHeight - 21 < shown) continue;
                const mark = history.markOfShape[run.shape[event]];
                if (mark !== 'fault' && mark !== 'leader' && mark !== 'down') continue;
                count += 1;
                const color = app.colors[names[mark]];
                if (!seen(x, lane.middle, color)) missing.push([share, event, mark]);
            }
        }
        scroll.scrollTop = 0;
        app.render();
        const { from, to } = painter.span;
        for (const violation of run.violations) {
            if (violation.at < from || violation.at > to) continue;
            count += 1;
            if (!seen(painter.x(violation.at), 40, app.colors.violation)) missing.push([share, 'violation']);
        }
    }
    return [count, missing.slice(0, 10)];";
