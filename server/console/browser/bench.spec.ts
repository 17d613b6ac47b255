// `make bench-console`.
// CONSOLE_MINUTES sets how long the memory is watched, and CONSOLE_LOADS how often a page is timed.
import { type Browser, expect, type Page, test } from "@playwright/test";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http"; // fetch takes more CPU time than the server
import os from "node:os";
import { flags, Region, root, rxlab } from "./region";
import { python, resultsOf, startTensorBoard, train } from "./runs";

test.describe.configure({ timeout: 3_600_000 });

const median = (values: number[]) => values.toSorted((a, b) => a - b)[values.length >> 1];
const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

/** Prints a figure, and adds it to out/bench/console.json. */
function report(metric: string, value: number, unit: string, target = "") {
  const file = `${root}/out/bench/console.json`;
  const load = +os.loadavg()[0].toFixed(1);
  console.log(`${metric}: ${+value.toPrecision(3)} ${unit} ${target && `(target: ${target}) `}at a load of ${load}`);
  fs.mkdirSync(`${root}/out/bench`, { recursive: true });
  const figures = fs.existsSync(file) ? JSON.parse(fs.readFileSync(file, "utf8")) : {};
  fs.writeFileSync(file, JSON.stringify({ ...figures, [metric]: { value, unit, target, load } }, null, 2));
}

async function register(region: Region, ID: string, Count = 0) {
  const task = {
    Name: "t",
    Driver: "raw_exec",
    Config: { command: "/bin/true" },
    Resources: { CPU: 100, MemoryMB: 64 },
  };
  const group = { Name: "g", Count, Tasks: [task], Update: { MaxParallel: 0 } };
  const body = JSON.stringify({ Job: { ID, Name: ID, Datacenters: ["dc1"], TaskGroups: [group] } });
  for (;;) {
    const [response] = await once(http.request(`${region.url}/v1/jobs`, { method: "PUT" }).end(body), "response");
    const text = (await response.toArray()).join("");
    if (response.statusCode === 200) return;
    if (![429, 503].includes(response.statusCode)) throw new Error(text);
    await sleep(500);
  }
}

async function fill(region: Region, jobs: number, allocations: number) {
  let next = 0;
  await Promise.all(
    Array.from({ length: 16 }, async () => {
      while (next < jobs) await register(region, `job-${next++}`, allocations);
    }),
  );
}

/** Opens an address with an empty cache. It returns the time until the element appears, and the bytes until then. */
async function load(browser: Browser, url: string, selector: string) {
  const page = await browser.newPage();
  await page.addInitScript((wanted) => {
    Object.assign(window, {
      appeared: new Promise((resolve) => {
        const check = () => document.querySelector(wanted) && resolve(performance.now());
        new MutationObserver(check).observe(document, { childList: true, subtree: true });
      }),
    });
  }, selector);
  await page.goto(url, { waitUntil: "commit" });
  const ms = await page.evaluate<number>("window.appeared");
  const bytes = await page.evaluate<number>("performance.getEntries().reduce((n, e) => n + (e.transferSize ?? 0), 0)");
  await page.close();
  return { ms, bytes };
}

/** Loads two pages in turn. It returns the medians. */
async function compare(browser: Browser, ...pages: [url: string, selector: string][]) {
  const runs = pages.map(() => [] as { ms: number; bytes: number }[]);
  for (let i = 0; i < 2 * +(process.env.CONSOLE_LOADS ?? 5); i++)
    runs[i % 2].push(await load(browser, ...pages[i % 2]));
  runs.forEach((all, i) => console.log(`loads of ${pages[i][0]}: ${all.map((r) => Math.round(r.ms))} ms`));
  return runs.map((all) => ({ ms: median(all.map((r) => r.ms)), bytes: median(all.map((r) => r.bytes)) }));
}

async function heapMB(page: Page) {
  const devtools = await page.context().newCDPSession(page);
  await devtools.send("HeapProfiler.collectGarbage");
  return (await devtools.send("Runtime.getHeapUsage")).usedSize / 1e6;
}

let own: Region;
let other: Region;
test.beforeEach(() => void ([own, other] = [new Region(), new Region()]));
test.afterEach(() => Promise.all([own.stop(), other.stop()]));

test("a list of 10,000 jobs, against Nomad's", async ({ browser }) => {
  await own.startPlain();
  other.url = await other.startNomad();
  await Promise.all([fill(own, 10_000, 0), fill(other, 10_000, 0)]);
  const pending = () => other.api("GET", "/v1/evaluations?status=pending&per_page=1");
  await expect.poll(pending, { timeout: 900_000 }).toEqual([]);
  const row = `td a[href^="/ui/jobs/job-"]`;
  const [ours, nomad] = await compare(browser, [`${own.url}/ui/jobs`, row], [`${other.url}/ui/jobs`, row]);
  report("time to a list of 10,000 jobs", ours.ms, "ms");
  report("time to a list of 10,000 jobs, in Nomad", nomad.ms, "ms");
  report("time to a list of 10,000 jobs, against Nomad", ours.ms / nomad.ms, "×", "at most 0.3");
  report("bytes for the first page", ours.bytes / 1000, "kB", "at most 200");
  report("bytes for the first page, in Nomad", nomad.bytes / 1000, "kB");
});

test("curves of a sweep of 20 runs with 100,000 points each, against TensorBoard", async ({ browser }) => {
  const write = `import random, tensorboardX
with tensorboardX.SummaryWriter("events", max_queue=10_000) as writer:
    for step in range(100_000):
        writer.add_scalar("loss", 9000 / (step + 9000) + random.random() / 20, step)`;
  await own.run(python, "-c", write);
  await own.startDev();
  const values = Array.from({ length: 20 }, (_, i) => i + 1);
  const runs = values.map((value) => `item-${value}/logs`);
  const drawn = `[aria-label=Curves]:not(:has(.loading)) [aria-label="loss: 20 lines"] canvas`;

  // A server reads a run when it succeeds. Each round also has a sweep that fails, which is read only on request.
  const [first, unread, loaded, shown]: number[][] = [[], [], [], []];
  for (let round = 0; round < +(process.env.CONSOLE_LOADS ?? 5); round++) {
    const name = `sweep-${round}`;
    const copy = `import shutil; shutil.copytree("${own.dir}/events", "logs")`;
    await train(own, `failed-${round}`, `${copy}; sys.exit(1)`, values);
    fs.rmSync(await resultsOf(own, `failed-${round}`), { recursive: true });
    unread.push((await load(browser, `${own.url}/ui/jobs/failed-${round}@default`, drawn)).ms);

    await train(own, name, copy, values);
    const dir = await resultsOf(own, name);
    first.push((await load(browser, `${own.url}/ui/jobs/${name}@default`, drawn)).ms);

    const start = Date.now();
    const { url } = await startTensorBoard(own, dir, runs, 99_999);
    loaded.push(Date.now() - start);
    shown.push(loaded[round] + (await load(browser, url, "scalar-card line-chart :is(canvas, path)")).ms);
    console.log(`round ${round + 1}: ${Math.round(first[round])} ms, and ${Math.round(shown[round])} in TensorBoard`);
    await own.kill("tensorboard", "SIGTERM");
    fs.rmSync(dir, { recursive: true });
  }
  report("time to a sweep's curves", median(first), "ms");
  report("time to a sweep's curves, if the server has not read them", median(unread), "ms");
  report("time until TensorBoard's API has a sweep's curves", median(loaded), "ms");
  report("time to a sweep's curves, in TensorBoard", median(shown), "ms");
  report("time to a sweep's curves, against TensorBoard", median(first) / median(shown), "×", "at most 0.2");
  report("time to unread curves, against TensorBoard", median(unread) / median(shown), "×");
});

test("curves after a flush", async ({ page }) => {
  await own.startDev();
  const script = `from tensorboard.summary import Writer
writer = Writer("logs")
for step in range(1000):
    while not os.path.exists(f"${own.dir}/step-{step}"):
        time.sleep(0.01)
    writer.add_scalar("loss", step, step)
    writer.flush()`;
  await train(own, "live", script);
  await page.goto(`${own.url}/ui/jobs/live@default`);
  const delays = [];
  for (let step = 0; step <= 20; step++) {
    await sleep(2000 * Math.random());
    const start = Date.now();
    own.write(`step-${step}`, "");
    await page.waitForFunction((n) => document.querySelector(`[aria-label$="at step ${n}"] canvas`), step);
    if (step > 0) delays.push(Date.now() - start); // the first includes the start of Python
  }
  report("flushed point until it is in the chart, median", median(delays), "ms");
  report("flushed point until it is in the chart, worst", Math.max(...delays), "ms", "at most 5000");
});

test("job writes with 200 open consoles", async () => {
  await own.startPlain();
  await fill(own, 10_000, 0);
  let serial = 0;
  async function writes() {
    const [start, end] = [serial, Date.now() + 3000];
    await Promise.all(
      Array.from({ length: 8 }, async () => {
        while (Date.now() < end) await register(own, `more-${serial++}`);
      }),
    );
    return serial - start;
  }
  const ratios = [];
  const alone = [await writes()]; // before and after each round, because the region grows
  for (let round = 0; round < 7; round++) {
    own.start(`tabs-${round}`, "node", `${import.meta.dirname}/tabs.mjs`, own.url, "200");
    await expect.poll(() => own.log(`tabs-${round}`)).toBe("open\n".repeat(200));
    const watched = await writes();
    expect(own.log(`tabs-${round}`)).toBe("open\n".repeat(200));
    await own.kill(`tabs-${round}`);
    alone.push(await writes());
    ratios.push((2 * watched) / (alone[round] + alone[round + 1]));
  }
  report("job writes without consoles", median(alone) / 3, "per second");
  report("job writes with 200 open consoles, worst round", Math.min(...ratios), "×");
  report("job writes with 200 open consoles, best round", Math.max(...ratios), "×");
  report("job writes with 200 open consoles, against none", median(ratios), "×", "at least 0.9");
});

test("1,000 nodes with 8,000 GPUs and 100,000 allocations", async ({ browser, page }) => {
  await other.startPlain();
  own.start(
    "nodes",
    rxlab,
    "bench",
    "nodes",
    ...flags({ server: await own.startPlain(), count: 1000, profile: "gpu" }),
  );
  await fill(own, 1000, 100);
  await expect
    .poll(async () => (await own.api("GET", "/v1/console/overview")).Jobs, { timeout: 900_000 })
    .toEqual({ running: 1000 });

  const [full, empty] = await compare(
    browser,
    [`${own.url}/ui/`, `canvas[aria-label^="8,000"]`],
    [`${other.url}/ui/`, `[aria-label=GPUs] .empty`],
  );
  report("time to the overview of a large region", full.ms, "ms");
  report("time to the overview, against an empty region", full.ms / empty.ms, "×", "at most 3");

  // Jobs arrive at random intervals for the whole time. Each appears among the recent changes.
  await page.goto(`${own.url}/ui/`);
  await page.locator("canvas").waitFor();
  await page.screenshot({ path: `${root}/out/console/large.png`, fullPage: true });
  const minutes = +(process.env.CONSOLE_MINUTES ?? 10);
  const delays: number[] = [];
  const fifth = minutes * 12_000;
  for (const end = Date.now() + fifth; Date.now() < end; await sleep(500 * Math.random())) {
    const name = `change-${delays.length}`;
    const start = Date.now();
    await register(own, name, 1);
    const shown = await page.waitForFunction((id) => document.querySelector(`a[href*="${id}@"]`) && Date.now(), name);
    delays.push((await shown.jsonValue())! - start);
    await shown.dispose();
  }
  const p99 = delays.sort((a, b) => a - b)[Math.floor(delays.length * 0.99)];
  report("changes that were timed", delays.length, "");
  report("change until it is on the screen, p99", p99, "ms", "at most 1000");
  report("change until it is on the screen, median", median(delays), "ms");

  for (let part = 1; part <= 5; part++) {
    for (const end = Date.now() + fifth; part > 1 && Date.now() < end; await sleep(1000 * Math.random())) {
      await register(own, `later-${Date.now()}`, 1);
    }
    report(`JavaScript heap after ${(part * minutes) / 5} minutes`, await heapMB(page), "MB", "flat");
  }
  await expect(page.locator(`a[href*="later-"]`).first()).toBeVisible();
});
