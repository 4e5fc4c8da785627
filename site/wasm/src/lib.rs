//! Exports [`Session`] to `site/public/worker.js`.
//!
//! A panic cannot unwind in WebAssembly, so the simulator cannot report it as a violation. The
//! panic hook passes its message to the worker, which must not call the module again.

use std::time::Duration;

use kvraft_sim::live::{Link, Session};
#[cfg(target_arch = "wasm32")]
use wasm_bindgen::prelude::wasm_bindgen;

#[cfg(target_arch = "wasm32")]
#[wasm_bindgen]
extern "C" {
    #[wasm_bindgen(js_name = reportPanic)]
    fn report_panic(message: &str);
}

#[cfg_attr(target_arch = "wasm32", wasm_bindgen)]
pub struct Simulator(Session);

/// The two messages of a [`kvraft_sim::live::Response`]. The name `Response` would hide a global
/// in JavaScript.
#[cfg_attr(target_arch = "wasm32", wasm_bindgen(getter_with_clone))]
pub struct Messages {
    pub status: String,
    pub run: Option<Vec<u8>>,
}

#[cfg_attr(target_arch = "wasm32", wasm_bindgen)]
impl Simulator {
    /// Opens the run that the parameters of a link describe.
    ///
    /// # Errors
    /// Returns a message that names the invalid parameter.
    pub fn open(seed: &str, servers: &str, faults: &str, until: &str) -> Result<Self, String> {
        #[cfg(target_arch = "wasm32")]
        std::panic::set_hook(Box::new(|panic| report_panic(&panic.to_string())));
        Link { seed, servers, faults, until }.open().map(Self)
    }

    /// Simulates up to the worker's clock, and then executes a command.
    pub fn execute(&mut self, command: &str, clock_ms: f64) -> Messages {
        let clock = Duration::from_secs_f64(clock_ms / 1e3);
        self.0.advance(clock);
        let kvraft_sim::live::Response { status, run, .. } = self.0.execute(command, clock);
        Messages { status, run }
    }
}
