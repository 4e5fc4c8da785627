// Runs the simulator. Its messages are JSON, except for recordings. The first one holds the
// parameters of a link, and is answered with `{ opened }`. Each later one is a command of the live
// page. A failure is sent as `{ failure }`, after which the page ends the worker.

/** @type {import("./types").Simulator} */
let simulator;

/** @param {string} failure */
const fail = (failure) => postMessage(JSON.stringify({ failure }));

Object.assign(globalThis, {
  /** @param {string} message */
  reportPanic: (message) => fail(`The simulator ${message}`),
});

/** @param {import("./types").Link} link */
async function openLink({ seed, servers, faults, until }) {
  /** @type {import("./types").SimulatorModule} */
  const module = await import(new URL("kvraft_wasm.js", import.meta.url).href);
  await module.default();
  simulator = module.Simulator.open(seed, servers, faults, until);
  postMessage(JSON.stringify({ opened: true }));
}

/** @param {string} command */
function execute(command) {
  const response = simulator.execute(command, performance.now());
  const { status, run } = response;
  response.free();
  postMessage(status);
  if (run) postMessage(run.buffer, { transfer: [run.buffer] });
}

let queue = Promise.resolve();
onmessage = ({ data }) => {
  queue = queue
    .then(() => (simulator ? execute(data) : openLink(JSON.parse(data))))
    // Only `Simulator.open` throws a string.
    .catch((error) =>
      fail(
        typeof error === "string"
          ? `This link is invalid: ${error}`
          : `The simulator failed: ${error}`,
      ),
    );
};
