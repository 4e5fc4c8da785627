//! Checks a new user's first view: where a page opens, navigation from there, and that a phone
//! shows the diagram first.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_trace::run::{Outcome, Run, Violation, page};
use serde_json::json;

use super::browser::Browser;
use super::devtools::WINDOW;
use crate::run::{Step, output};

/// Window widths: full screen, half screen, phone.
const WIDTHS: [u32; 3] = [1440, 800, 390];

/// Returns this module's checks.
pub(super) fn steps<'a>(
    browser: &'a Browser,
    run: &'a Run,
    binary: &'a Path,
    folder: &'a Path,
    shot: &'a dyn Fn(&str) -> Result<()>,
) -> Vec<Step<'a>> {
    vec![
        Step::new("a failed run opens with the operation that shows it", || {
            opens_on_an_operation(browser, run, folder)
        }),
        Step::new("what happened in a short run is told with its operations", || {
            tells_a_plan(browser, binary, folder)
        }),
        Step::new("a clean run opens where a leader follows another", || {
            opens_on_an_election(browser, run, folder)
        }),
        Step::new("buttons and the verdict lead to what happened", || moments(browser)),
        Step::new("keys work after a click, Escape closes the help", || keys(browser)),
        Step::new("roles and logs are those of what is in view", || states_follow(browser)),
        Step::new("the diagram comes first in every window", || {
            for width in WIDTHS {
                diagram_first(browser, width)?;
                shot(&format!("width-{width}.png"))?;
            }
            browser.resize(WINDOW.0, WINDOW.1)
        }),
        Step::new("the example shows two leaders in one term", || {
            example(browser, binary, folder)?;
            shot("example.png")
        }),
    ]
}

/// Checks that the whole operation is in view, and that the panel shows the violated rule and the
/// client's attempts.
fn opens_on_an_operation(browser: &Browser, run: &Run, folder: &Path) -> Result<()> {
    let mut unanswered = run.operations.iter().filter(|one| one.outcome == Outcome::Unknown);
    let ended = unanswered.find_map(|one| Some((one, one.to?)));
    let (operation, at) = ended.context("a client that gave up")?;
    let mut failed = run.clone();
    failed.violations = vec![Violation {
        at,
        event: None,
        nodes: vec![operation.client],
        check: "convergence".into(),
        text: "nobody answered".into(),
    }];
    let file = folder.join("unanswered.html");
    std::fs::write(&file, page(&[&failed]))?;
    browser.open(&file, "")?;
    let script = "const { operation, from, to } = app.view;
        return [operation?.text, from < operation?.from && operation?.to < to]";
    let seen = browser.run(script)?;
    ensure!(seen == json!([&*operation.text, true]), "it opens with {seen}");
    let panel = browser.text("#panel")?;
    ensure!(
        panel.starts_with("convergence") && panel.contains("What it tried"),
        "the panel says: {panel}"
    );
    browser.no_errors()
}

fn tells_a_plan(browser: &Browser, binary: &Path, folder: &Path) -> Result<()> {
    let (plan, file) = (folder.join("split.plan"), folder.join("split.html"));
    let text = "set servers 5\nclient 1 home 3\nclient 1 after 1.000s put color blue\n\
                client 1 after 1.000s get color\nat 1.100s partition split 1,2\nat 3.000s heal\n";
    std::fs::write(&plan, text)?;
    output(Command::new(binary).args(["sim", "--plan"]).arg(&plan).arg("--html").arg(&file))?;
    browser.open(&file, "")?;
    let panel = browser.text("#panel")?;
    for said in [
        "client1 put color = blue: done",
        "server1, server2 are cut off from s3 s4 s5, for 1.9 s",
        "client1 get color: color=blue",
    ] {
        ensure!(panel.contains(said), "the panel does not say {said:?}: {panel}");
    }
    browser.no_errors()
}

fn opens_on_an_election(browser: &Browser, run: &Run, folder: &Path) -> Result<()> {
    let mut clean = run.clone();
    clean.violations.clear();
    let file = folder.join("clean.html");
    std::fs::write(&file, page(&[&clean]))?;
    browser.open(&file, "")?;
    let script = "const { painter, history, run } = app.stage;
        const elections = history.marks.filter((event) => history.kind(event) === 'BecameLeader')
            .filter((event) => app.view.from < run.at[event] && run.at[event] < app.view.to);
        return [elections.length > 0, painter.arrows.count, app.view.tab]";
    let seen = browser.run(script)?;
    ensure!(seen[0] == json!(true) && seen[2] == json!("moments"), "it opens with {seen}");
    ensure!(seen[1].as_u64().is_some_and(|arrows| arrows < 100), "messages hide the rest: {seen}");
    browser.no_errors()
}

fn moments(browser: &Browser) -> Result<()> {
    let current = "return document.querySelector('.moment[aria-current]')?.textContent ?? ''";
    browser.keys("1")?;
    browser.click("#verdict")?;
    let before = browser.run(current)?;
    ensure!(before != json!(""), "the verdict leads to a list");
    browser.click("[data-action=nextMoment]")?;
    let after = browser.run(current)?;
    ensure!(before != after, "the next moment is still {before}");
    browser.click("[data-action=previousMoment]")?;
    ensure!(browser.run(current)? == before, "the previous moment is not {before}");
    Ok(())
}

fn keys(browser: &Browser) -> Result<()> {
    for control in ["#messages", "#scrub", "#table", "#table"] {
        browser.click(control)?;
        browser.press("End")?;
        browser.press("Home")?;
        let seen = "return [app.stage.event, app.view.from >= app.begin - (app.view.to - app.view.from) / 20]";
        let seen = browser.run(seen)?;
        ensure!(seen == json!([0, true]), "after a click on {control}, Home shows {seen}");
    }
    browser.keys("?")?;
    browser.press("Escape")?;
    ensure!(browser.run("return document.querySelector('#help').open")? == json!(false));
    Ok(())
}

/// Checks that the selection stays when the view moves, while the server states follow the view.
fn states_follow(browser: &Browser) -> Result<()> {
    browser.run("app.go(100); app.show(app.end * 0.8, app.end * 0.9); return true")?;
    browser.wait("return document.querySelector('#moment').textContent.includes(' s ')")?;
    let seen = "const { event, shown, run } = app.stage;
        return [event, app.view.from <= run.at[shown + 1] && run.at[shown] <= app.view.to]";
    let seen = browser.run(seen)?;
    ensure!(
        seen == json!([100, true]),
        "the selected event, and whether states are in view: {seen}"
    );
    Ok(())
}

fn diagram_first(browser: &Browser, width: u32) -> Result<()> {
    browser.resize(width, 900)?;
    let script = "const box = (id) => document.querySelector(id).getBoundingClientRect();
        scrollTo(0, 0);
        const [diagram, panel] = [box('#diagrams'), box('#panel')];
        return [diagram.top < innerHeight / 3 && diagram.width > innerWidth / 2,
            panel.left >= diagram.right - 1 || panel.top >= diagram.bottom - 1,
            document.documentElement.scrollWidth <= innerWidth]";
    let seen = browser.run(script)?;
    ensure!(
        seen == json!([true, true, true]),
        "at {width} pixels: first, not covered, fits: {seen}"
    );
    Ok(())
}

fn example(browser: &Browser, binary: &Path, folder: &Path) -> Result<()> {
    let file = folder.join("example.html");
    output(Command::new(binary).args(["sim", "--example", "--html"]).arg(&file))?;
    browser.open(&file, "")?;
    let script = "const { run, history, shown } = app.stage;
        return run.nodes.flatMap((node, number) => node.kind === 'server' ? [number] : [])
            .map((number) => history.state(number, shown))
            .filter(({ role, power }) => role === 'leader' && power === 'up').map(({ term }) => term)";
    let terms = browser.run(script)?;
    let terms = terms.as_array().context("terms")?;
    ensure!(terms.len() == 2 && terms[0] == terms[1], "the leaders' terms are {terms:?}");
    let panel = browser.text("#panel")?;
    for said in [
        "at most one server leads",
        "2 of 4 votes: server1, server2. A majority is 3",
        "server2 crashes",
        "partition split 1,2",
    ] {
        ensure!(panel.contains(said), "the panel does not say {said:?}: {panel}");
    }
    let is_seen = "const logs = document.querySelector('#logs').getBoundingClientRect();
        const rows = [...document.querySelectorAll('tr.uneven')];
        const row = rows.at(-1).getBoundingClientRect();
        return logs.top <= row.top && row.bottom <= logs.bottom";
    ensure!(browser.run(is_seen)? == json!(true), "it is not seen where the logs part");
    close_up(browser)?;
    moments_of_one_time(browser)?;
    browser.no_errors()
}

/// Checks that an election fills the view, without the wait before it.
fn close_up(browser: &Browser) -> Result<()> {
    browser.click("[data-action=frame]")?;
    let seen = "const { story, run, history } = app.stage;
        const begin = story.find((event) => history.kind(event) === 'BecamePreCandidate');
        return (app.view.now - run.at[begin]) / (app.view.to - app.view.from)";
    let share = browser.run(seen)?;
    ensure!(share.as_f64().is_some_and(|share| 0.5 < share && share < 1.0), "it takes {share}");
    Ok(())
}

/// Checks that among simultaneous moments the chosen one is marked, and that stepping selects the
/// next.
fn moments_of_one_time(browser: &Browser) -> Result<()> {
    let script = "const { moments } = app.stage.history;
        const place = moments.findIndex(({ at }, place) => at === moments[place + 1]?.at);
        app.tabMoments();
        app.goMoment(moments[place]);
        app.render();
        const marked = document.querySelector('.moment[aria-current]').textContent;
        app.nextMoment();
        return [marked.includes(moments[place].what), app.moment === moments[place + 1]]";
    let seen = browser.run(script)?;
    ensure!(seen == json!([true, true]), "the chosen moment, and the next: {seen}");
    Ok(())
}
