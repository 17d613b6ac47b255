import { defineConfig } from "@playwright/test";
import { browserHome } from "./region";

export default defineConfig({
  outputDir: "../../../out/console/results",
  workers: 1,
  reporter: "list",
  timeout: 900_000,
  expect: { timeout: 60_000 },
  use: {
    launchOptions: { executablePath: "/usr/bin/chromium", env: { ...process.env, HOME: browserHome } },
    viewport: { width: 1280, height: 800 },
    locale: "en-GB",
    actionTimeout: 60_000,
    screenshot: "only-on-failure",
  },
});
