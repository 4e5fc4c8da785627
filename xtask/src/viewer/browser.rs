//! User actions on a page: open, type, click and inspect.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::devtools::{DevTools, WAIT_TIME_MAX};

/// A browser with the page under test.
pub(super) struct Browser {
    devtools: DevTools,
}

impl Browser {
    /// Starts a browser.
    pub(super) fn start() -> Result<Self> {
        Ok(Self { devtools: DevTools::start()? })
    }

    /// Opens a page from disk, and waits until it has painted.
    pub(super) fn open(&self, page: &Path, fragment: &str) -> Result<()> {
        self.open_address(&format!("file://{}{fragment}", page.display()))
    }

    /// Opens a page, and waits until it has painted.
    pub(super) fn open_address(&self, address: &str) -> Result<()> {
        // Changing only the fragment would not reload the page.
        self.navigate("about:blank")?;
        self.navigate(address)?;
        self.wait_until("return globalThis.viewer !== undefined")?;
        self.run("return viewer.then((app) => { globalThis.app = app; return true; })")?;
        self.no_errors().with_context(|| format!("opening {address}"))
    }

    /// Selects a file in a file input, as the file dialog would.
    pub(super) fn choose_file(&self, selector: &str, path: &Path) -> Result<()> {
        let expression = format!("document.querySelector({})", json!(selector));
        let field = self.devtools.call("Runtime.evaluate", json!({ "expression": expression }))?;
        let field = &field["result"]["objectId"];
        let chosen = json!({ "files": [path], "objectId": field });
        self.devtools.call("DOM.setFileInputFiles", chosen)?;
        self.settle()
    }

    fn navigate(&self, address: &str) -> Result<()> {
        let answer = self.devtools.call("Page.navigate", json!({ "url": address }))?;
        ensure!(answer.get("errorText").is_none(), "{address}: {}", answer["errorText"]);
        let is_there = "return document.readyState === 'complete' && location.href.startsWith(a)";
        let script = format!("const a = {}; {is_there}", json!(address.split('#').next()));
        self.wait_until(&script)
    }

    /// Runs a script and returns its result, awaiting it if it is a promise.
    pub(super) fn run(&self, script: &str) -> Result<Value> {
        self.run_with(script, &[])
    }

    /// Like [`Browser::run`], but passes `arguments` to the script.
    pub(super) fn run_with(&self, script: &str, arguments: &[Value]) -> Result<Value> {
        let expression = format!("(function () {{ {script} }})(...{})", json!(arguments));
        let parameters = json!({
            "expression": expression, "awaitPromise": true, "returnByValue": true,
        });
        let mut answer = self.devtools.call("Runtime.evaluate", parameters)?;
        let failed = &answer["exceptionDetails"];
        ensure!(failed.is_null(), "in the page: {script}: {failed}");
        Ok(answer["result"]["value"].take())
    }

    /// Types characters into the focused element.
    pub(super) fn keys(&self, keys: &str) -> Result<()> {
        for key in keys.chars() {
            let key = key.to_string();
            self.key(json!({ "key": key, "text": key }))?;
        }
        self.settle()
    }

    /// Presses a key that has a name, such as `Escape`.
    pub(super) fn press(&self, name: &str) -> Result<()> {
        self.key(json!({ "key": name, "code": name }))?;
        self.settle()
    }

    fn key(&self, mut key: Value) -> Result<()> {
        for kind in ["keyDown", "keyUp"] {
            key["type"] = json!(kind);
            self.devtools.call("Input.dispatchKeyEvent", key.clone())?;
        }
        Ok(())
    }

    /// Resizes the window, in pixels.
    pub(super) fn resize(&self, width: u32, height: u32) -> Result<()> {
        self.devtools.resize(width, height)?;
        self.settle()
    }

    /// Waits until everything that has changed is painted.
    pub(super) fn settle(&self) -> Result<()> {
        let script = "return new Promise((done) =>
            requestAnimationFrame(() => requestAnimationFrame(() => done(true))));";
        self.run(script).map(drop)
    }

    /// Clicks on the middle of an element.
    pub(super) fn click(&self, selector: &str) -> Result<()> {
        let script = "const element = document.querySelector(arguments[0]);
            element.scrollIntoView({ block: 'nearest' });
            const box = element.getBoundingClientRect();
            return [box.left + box.width / 2, box.top + box.height / 2];";
        let place = self.run_with(script, &[json!(selector)])?;
        self.click_at(&place[0], &place[1])
    }

    /// Clicks at window coordinates, in pixels.
    pub(super) fn click_at(&self, x: &Value, y: &Value) -> Result<()> {
        for kind in ["mouseMoved", "mousePressed", "mouseReleased"] {
            self.mouse(kind, x, y)?;
        }
        self.settle()
    }

    /// Dispatches a mouse event of the DevTools type `kind`.
    pub(super) fn mouse(&self, kind: &str, x: &Value, y: &Value) -> Result<()> {
        let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
        self.devtools.call("Input.dispatchMouseEvent", event).map(drop)
    }

    /// Turns the wheel; down is positive.
    pub(super) fn wheel(&self, x: &Value, y: &Value, by: f64) -> Result<()> {
        let event = json!({ "type": "mouseWheel", "x": x, "y": y, "deltaX": 0, "deltaY": by });
        self.devtools.call("Input.dispatchMouseEvent", event)?;
        self.settle()
    }

    /// The text of an element.
    pub(super) fn text(&self, selector: &str) -> Result<String> {
        let script = "return document.querySelector(arguments[0])?.textContent";
        let text = self.run_with(script, &[json!(selector)])?;
        text.as_str().map(str::to_owned).with_context(|| format!("{selector} has no text"))
    }

    /// Waits until a script returns true and the page has repainted.
    pub(super) fn wait(&self, script: &str) -> Result<()> {
        self.wait_until(script)?;
        self.settle()
    }

    fn wait_until(&self, script: &str) -> Result<()> {
        let began = Instant::now();
        loop {
            // Scripts fail while a page unloads, so retry on errors.
            match self.run(script) {
                Ok(Value::Bool(true)) => return Ok(()),
                Ok(_) if began.elapsed() < WAIT_TIME_MAX => {}
                Ok(other) => bail!("it is {other}, after {WAIT_TIME_MAX:?}: {script}"),
                Err(_) if began.elapsed() < WAIT_TIME_MAX => {}
                Err(error) => return Err(error),
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }

    /// Checks that no script has failed and no network request was made since the last call.
    pub(super) fn no_errors(&self) -> Result<()> {
        let complaints = self.devtools.complaints();
        ensure!(complaints.is_empty(), "{}", complaints.join("; "));
        Ok(())
    }

    /// Saves a screenshot.
    pub(super) fn screenshot(&self, path: &Path) -> Result<()> {
        self.settle()?;
        let answer = self.devtools.call("Page.captureScreenshot", json!({ "format": "png" }))?;
        let picture = BASE64_STANDARD.decode(answer["data"].as_str().context("a picture")?)?;
        std::fs::write(path, picture).with_context(|| format!("writing {}", path.display()))
    }
}
