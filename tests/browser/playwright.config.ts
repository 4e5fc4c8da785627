// Runs the tests in the Chromium that is on PATH. No browser is downloaded.

import { execSync } from "node:child_process";
import { defineConfig } from "@playwright/test";

export default defineConfig({
  outputDir: "../../target/browser-tests/results",
  reporter: "list",
  forbidOnly: true,
  // These need the complete site, which `cargo xtask site --test` builds.
  grepInvert: process.env.KVRAFT_SITE ? [] : /@full-site/,
  // The viewer's tests load recordings, which `cargo xtask screenshots` does not make.
  testIgnore: process.env.KVRAFT_IMAGES ? "**/tests/browser/viewer/*" : "images.spec.ts",
  workers: 2,
  // The timeouts only catch hangs.
  timeout: 600_000,
  expect: { timeout: 60_000 },
  use: {
    actionTimeout: 60_000,
    viewport: { width: 1500, height: 950 },
    contextOptions: { reducedMotion: "reduce" },
    // Saves each test's last view for manual review.
    screenshot: "on",
    launchOptions: {
      executablePath: execSync("command -v chromium", { encoding: "utf8" }).trim(),
      // The sandbox is unavailable to root. Keep it for all other users.
      chromiumSandbox: process.getuid?.() !== 0,
      args: ["--disable-background-networking", "--disable-quic", "--disable-gpu"],
    },
  },
});
