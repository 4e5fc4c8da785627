//! Checks the page's step-by-step explanation of what caused an event.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvraft_trace::run::{Run, page};
use serde_json::json;

use super::browser::Browser;
use crate::run::Step;

/// Returns this module's checks.
pub(super) fn steps<'a>(browser: &'a Browser, run: &'a Run, folder: &'a Path) -> Vec<Step<'a>> {
    vec![
        Step::new("each step of what led to an event comes before it", || {
            let file = folder.join("story.html");
            std::fs::write(&file, page(&[run]))?;
            browser.open(&file, "")?;
            in_order(browser)
        }),
        Step::new("an answer is told from its request on", || answers(browser)),
        Step::new("hidden logs can be shown again", || logs(browser)),
    ]
}

/// Checks that steps between nodes are messages, except for the initial faults.
fn in_order(browser: &Browser) -> Result<()> {
    let script = "const { run, history } = app.stage;
        return import('viewer/story.js').then(({ storyOf }) => {
            const wrong = []; let longest = 0;
            const isFault = (event) => history.kind(event) === 'Pause'
                || ['down', 'fault'].includes(history.markOfShape[run.shape[event]]);
            for (let event = 0; event < run.count; event++) {
                const story = storyOf(history, event);
                longest = Math.max(longest, story.length);
                const isStep = (one, place) => place === 0 || (story[place - 1] < one
                    && (place === 1 || isFault(story[place - 1]) || run.cause[one] === story[place - 1]
                        || run.node[one] === run.node[story[place - 1]]));
                if (story.at(-1) !== event || !story.every(isStep)) wrong.push(story);
            }
            return [longest, wrong.slice(0, 3)];
        });";
    let seen = browser.run(script)?;
    ensure!(seen[1] == json!([]), "these are no stories: {}", seen[1]);
    ensure!(
        seen[0].as_u64().is_some_and(|longest| 8 < longest),
        "the longest has {} steps",
        seen[0]
    );
    browser.no_errors()
}

/// Checks that a put is shown as requested, replicated to a majority, and answered.
fn answers(browser: &Browser) -> Result<()> {
    let script = "const { run, history } = app.stage;
        return import('viewer/story.js').then(({ answerOf, storyOfAnswer }) => {
            const answered = run.operations.filter((one) => answerOf(history, one) >= 0);
            const begins = answered.filter((one) => {
                const [first] = storyOfAnswer(history, answerOf(history, one));
                return history.kind(first) === 'Request' && run.node[first] === one.client;
            });
            const put = answered.find((one) => one.outcome === 'ok' && one.text.startsWith('put'));
            app.chooseOperation(put);
            return [answered.length, begins.length];
        });";
    let seen = browser.run(script)?;
    ensure!(seen[0] == seen[1] && seen[0] != json!(0), "answers, and those with a request: {seen}");
    browser.settle()?;
    let panel = browser.text("#panel")?;
    for said in ["How it was answered", " asks server", " on disk", "answers client"] {
        ensure!(panel.contains(said), "the panel does not say {said:?}: {panel}");
    }
    Ok(())
}

fn logs(browser: &Browser) -> Result<()> {
    let is_seen = "return document.querySelector('table.logs').checkVisibility()";
    browser.click("#logs-toggle")?;
    ensure!(browser.run(is_seen)? == json!(false), "the logs are still there");
    browser.click("#logs-toggle")?;
    ensure!(browser.run(is_seen)? == json!(true), "the logs do not come back");
    browser.no_errors().context("after the logs were hidden")
}
