import { test as base, expect, type Page } from "@playwright/test";
import axe from "axe-core";
import fs from "node:fs";
import {
  describeGPUs,
  echo,
  embedder,
  fakeNVML,
  identityProvider,
  job,
  marker,
  photo,
  serving,
  startBusy,
  startFeatures,
} from "./fixtures";
import { eventually, flags, Region, root, rxvision } from "./region";
import { resultsOf, startTensorBoard, train } from "./runs";

// Every test fails on an exception, a breach of the content security policy, or text that became an element.
const test = base.extend({
  async page({ page }, use) {
    const problems: string[] = [];
    page.on("pageerror", (error) => problems.push(error.message));
    page.on("console", (m) => /Content Security Policy|Trusted/i.test(m.text()) && problems.push(m.text()));
    await use(page);
    expect(problems).toEqual([]);
  },
});

const card = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
const button = (page: Pick<Page, "getByRole">, name: string) => page.getByRole("button", { name, exact: true });

/** Checks a view with axe and saves it: on a laptop in light and dark, and on a phone. */
async function inspect(page: Page, name: string) {
  await expect(page.locator(".loading")).toHaveCount(0);
  await expect(page.locator("#marker")).toHaveCount(0);
  await page.evaluate(axe.source);
  for (const [look, width, colorScheme] of [
    ["phone", 390, "light"],
    ["dark", 1280, "dark"],
    ["light", 1280, "light"],
  ] as const) {
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
    const { violations } = await page.evaluate<axe.AxeResults>("axe.run({ preload: false })");
    await page.screenshot({ path: `${root}/out/console/${name}-${look}.png`, fullPage: true, caret: "initial" });
    expect
      .soft(
        violations.flatMap((v) => v.nodes.map((n) => `${v.id}: ${n.html}`)),
        `${name}, ${look}`,
      )
      .toEqual([]);
    expect
      .soft(await page.evaluate(() => document.documentElement.scrollWidth), `width of ${name}, ${look}`)
      .toBe(width);
  }
}

/** Confirms the open dialog, which must show the command. */
async function confirm(page: Page, label: string, command: string) {
  const dialog = page.getByRole("dialog");
  await expect(dialog.locator("code")).toContainText(command);
  await button(dialog, label).click();
  await expect(dialog).toHaveCount(0);
}

async function drop(page: Page, file: string) {
  const dataTransfer = await page.evaluateHandle(
    (bytes) => {
      const data = new DataTransfer();
      data.items.add(new File([new Uint8Array(bytes)], "photo"));
      return data;
    },
    [...fs.readFileSync(file)],
  );
  await page.getByText("Drop a photo here").dispatchEvent("drop", { dataTransfer });
}

test("a newcomer opens the printed address, drops a photo and sees the answer", async ({ page }) => {
  const region = new Region();
  try {
    await region.startDev("--demo", "--simulate-gpus=2x4");
    expect(region.log("dev")).not.toContain("The demo goes on without");
    await page.goto(region.log("dev").match(/console +(http\S+)/)![1]);
    await expect(card(page, "Latest training").getByRole("img", { name: /^loss: .* at step/ })).toBeInViewport();
    await drop(page, `${root}/examples/imagenet/photos/coffee.jpg`);
    await expect(card(page, "Try it").getByRole("listitem").first()).toContainText("espresso");
    await button(page, "Try the sample: cat").click();
    await expect(card(page, "Try it").getByRole("listitem").first()).toContainText("cat");
    await expect(card(page, "GPUs")).toContainText("simulated");
    await expect(page.getByText("Requests per second")).toBeVisible();
    await inspect(page, "newcomer");

    await drop(page, `${root}/LICENSE`);
    await expect(page.getByRole("alert")).toContainText(/image|JPEG/);

    await card(page, "Try it").getByRole("link", { name: "resnet18" }).click();
    for (const [action, state] of [
      ["Undeploy", "stored"],
      ["Deploy", "serving"],
    ]) {
      await button(page, action).click();
      await page.getByRole("dialog").getByRole("button", { name: action, exact: true }).click();
      await expect(page.getByText(state, { exact: true }).first()).toBeVisible();
    }

    await page.getByRole("link", { name: "Jobs", exact: true }).click();
    await page.getByRole("link", { name: "Run a job" }).click();
    await button(page, "Plan").click();
    await button(page, "Run").click();
    await expect(page.getByRole("log")).toContainText("Hello from the console");
    const command = await card(page, "Logs").locator("code").innerText();
    expect(await region.run("sh", "-c", `${root}/out/bin/${command}`)).toContain("Hello from the console");
  } finally {
    await region.stop();
  }
});

test("watch a run across a restart, browse its files, and compare it with a sweep", async ({ page }) => {
  const script = String.raw`
import pathlib, random, shutil, tensorboardX
resumed, rate = os.path.exists("plots"), int(sys.argv[1])
os.makedirs("plots", exist_ok=True)
shutil.copy("${root}/examples/imagenet/photos/cat.jpg", "plots")
for name in "page.html", "drawing.svg", "false.png":
    pathlib.Path("plots", name).write_text('<svg xmlns="http://www.w3.org/2000/svg">${marker}</svg>')
with tensorboardX.SummaryWriter("logs") as writer:
    for step in range(60, 200) if resumed else range(100):
        writer.add_scalar("loss", 9 / (rate * step + 9) + random.random() / 20, step)
        writer.add_scalar("__proto__", float("nan") if step == 9 else 3e38, step)
print("epoch  0%\r\x1b[Kepoch 50%\nbatch 1\x1b[A\repoch 99%\n\n\x1b[31mred\x1b[0m ${marker}\x1b[2000000000b")
print("\x1b]8;;https://example.com\a\x1b[1mlink\x1b[0m\x1b]8;;\a e" + chr(0x301) * 40)
while rate == 1 and not os.path.exists(sys.argv[0] + ".end"):
    time.sleep(0.1)`;
  const chart = (name: RegExp) => card(page, "Curves").getByRole("img", { name });
  const files = card(page, "Files");
  const region = new Region();
  try {
    await region.startDev("--nvml-library", await fakeNVML(region));
    await train(region, "fit", script, [1], 'device "nvidia/gpu" {}');
    await page.goto(`${region.url}/ui/jobs/fit@default`);
    await expect(chart(/^loss: .* at step 99$/)).toBeVisible();
    await expect(chart(/^GPU use/)).toBeVisible();
    const log = page.getByRole("log");
    const accented = "e".padEnd(32, "\u0301"); // further marks are dropped
    await expect(log).toHaveJSProperty("textContent", `epoch 99%\nbatch 1\nred ${marker}\nlink ${accented}`);
    await expect(log.getByText("red", { exact: true })).toHaveCSS("color", "rgb(176, 32, 28)");
    await expect(log.getByText("link", { exact: true })).toHaveCSS("text-decoration-line", "none");

    const [first] = await region.api("GET", "/v1/job/fit/allocations");
    await expect.poll(async () => JSON.stringify(await region.api("GET", "/v1/checkpoints"))).toContain("logs");
    await region.api("PUT", `/v1/allocation/${first.ID}/stop`);
    await expect(chart(/^loss: .* at step 199, restart at step 60$/)).toBeVisible();

    await button(files, "plots/").click();
    await button(files, "false.png").click();
    await expect(files).toContainText("not a valid picture");
    for (const name of ["page.html", "drawing.svg"]) {
      await button(files, name).click();
      await expect(files.locator("pre")).toContainText(marker);
    }
    await button(files, "cat.jpg").click();
    await expect(files.getByRole("img")).not.toHaveJSProperty("naturalWidth", 0);
    await inspect(page, "run");

    region.write("fit.py.end", "");
    const { curves } = await startTensorBoard(region, await resultsOf(region, "fit"), ["logs"], 199);
    const [ours] = (await region.api("GET", "/v1/runs/curves/fit?q=loss")).Items[0].Curves;
    expect(ours.Steps).toEqual(curves[0].map(([, step]) => step));
    expect(ours.Values.map(Math.fround)).toEqual(curves[0].map(([, , value]) => value));

    await train(region, "rates", script, [2, 4]);
    await page.getByRole("link", { name: "Runs", exact: true }).click();
    await expect(page.getByRole("row")).toContainText([/Owner/, /rates.*loss \S+ to/, /fit.*python.*succeeded.*loss/]);
    await page.getByLabel("Compare fit").check();
    await page.getByLabel("Compare rates").check();
    await expect(chart(/^loss: 3 lines/)).toBeVisible();
    await inspect(page, "runs");
    await page.getByLabel("Scale").selectOption("log");
    await button(page, "rates item-2 rate=2").click();
    await chart(/^loss: 2 lines/).hover();
    await expect(page.getByText(/at step \d+, (fit|rates)/)).toBeVisible();
  } finally {
    await region.stop();
  }
});

test.describe("models of every kind", () => {
  let region: Region;
  test.beforeAll(async () => {
    region = new Region();
    await region.startDev("--feature-store", await startFeatures(region));
  });
  test.afterAll(() => region.stop());

  test("compare the items of a sweep, and download the files of one", async ({ page }) => {
    const dir = fs.mkdtempSync(`${region.dir}/sweep-`);
    const script = 'echo "weights {lr}" >model; test {lr} = 0.1';
    const run = ["run", "--detach", "--dir", dir, "--name", "rates", "--memory", "64", "--sweep", "lr=0.1,9"];
    await region.run(rxvision, ...run, "--", "sh", "-c", script);
    await page.goto(`${region.url}/ui/jobs/rates@default`);
    const rows = card(page, "Results").getByRole("row");
    await expect(rows).toContainText([/lr/, /0\.1.*succeeded.*Download/, /9.*failed \(1\)/]);
    const saved = page.waitForEvent("download");
    await rows.nth(1).getByRole("button").click();
    const archive = await (await saved).path();
    expect(await region.run("tar", "-xOf", archive, "--wildcards", "*/model")).toBe("weights 0.1\n");
    await inspect(page, "sweep");
  });

  const push = (...args: string[]) => region.run(rxvision, "model", "push", ...args);

  test("follow the progress of a batch", async ({ page }) => {
    const dir = fs.mkdtempSync(`${region.dir}/batch-`);
    fs.mkdirSync(`${dir}/photos`);
    for (const name of ["a", "b"])
      fs.copyFileSync(`${root}/examples/fashion/images/0000-9.png`, `${dir}/photos/${name}.png`);
    fs.writeFileSync(`${dir}/photos/c.png`, "no photo");
    await push("sorter", `${root}/examples/fashion/fashion.onnx`);
    await region.run(rxvision, "batch", "--name", "sort", "--workers", "2", "sorter", `${dir}/photos`, `${dir}/rows`);
    await page.goto(`${region.url}/ui/jobs/sort@default`);
    await expect(card(page, "Progress")).toContainText(/Inputs3 of 3Failed1$/);
    await inspect(page, "batch");
  });

  const send = (page: Page, answer: string | RegExp) =>
    eventually(async () => {
      await button(page, "Send").click();
      await expect(button(page, "Send")).toBeEnabled();
      await expect(page.getByRole("log")).toContainText(answer, { timeout: 2000 });
    });

  test("a folder of weights named Org/Name, served by llama.cpp", async ({ page }) => {
    fs.cpSync(`${root}/out/llm/tiny.gguf`, `${region.dir}/tiny/model.gguf`);
    region.write("tiny/config.json", "{}");
    await push("Acme/Tiny-Instruct", "tiny");
    await page.goto(`${region.url}/ui/models?q=acme/tiny`);
    await page.getByRole("link", { name: "Acme/Tiny-Instruct" }).click();
    await expect(card(page, "Version 1")).toContainText("model.gguf");
    await expect(card(page, "Served by")).toContainText("rx_model");

    await region.run(
      rxvision,
      "job",
      "run",
      `-var=llama_server=${root}/out/tools/llama/bin/llama-server`,
      "-var=model=Acme/Tiny-Instruct",
      `${root}/jobs/examples/llama.nomad.hcl`,
    );
    await page.goto(`${region.url}/ui/models/Acme/Tiny-Instruct`);
    await expect(page.locator(".about")).toContainText("1 replica");
    await send(page, /^[a-z]+… \(cut off/);
    await expect(page.getByText("Requests per second")).toBeVisible();
    await inspect(page, "chat");
    await page.getByLabel("Input").selectOption("Text");
    await button(page, "Send").click();
    await expect(page.getByRole("alert")).toContainText("embeddings");
  });

  test("a text model", async ({ page }) => {
    await push("words", embedder(region));
    await region.submit(serving("words", "words"));
    await page.goto(`${region.url}/ui/models/words`);
    await page.getByLabel("Text to embed").fill("cat");
    await send(page, "An embedding of 2 values: 3, 4");
    expect(await region.run("sh", "-c", await card(page, "Try it").locator("code").innerText())).toContain("[3,4]");
    await inspect(page, "embedding");
  });

  test("a server that brings its own weights", async ({ page }) => {
    const script = `exec ${rxvision} serve --model own --listen $RX_MODEL_HOST:$RX_MODEL_PORT ${region.write("echo.onnx", echo, 0o644)}`;
    const meta = `meta {\n rx_model = "own"\n rx_model_protocol = "oip"\n rx_model_source = "${marker}"\n}\n`;
    await region.submit(
      job("own", { script })
        .replace("config {", meta + "$&")
        .replace("= 32", "= 256"),
    );
    await page.goto(`${region.url}/ui/models/own`);
    await expect(card(page, "Version 1")).toContainText(marker);
    await send(page, `"name":"y"`);
    await inspect(page, "own-weights");
  });

  test("a model with features", async ({ page }) => {
    await push("risk", region.write("echo.onnx", echo), "--features", "x=sender:rate,receiver:rate");
    await region.submit(serving("risk", "risk").replace(`model = "risk"`, `features { service = "transfer" }\n$&`));
    await page.goto(`${region.url}/ui/models/risk`);
    await expect(card(page, "Features")).toContainText("sender:rate, receiver:rate");
    await send(page, "[0.5,0.5]");
    await inspect(page, "features");
  });
});

test("a standby shows its lag", async ({ page }) => {
  const [active, standby] = [new Region(), new Region()];
  try {
    await active.run(rxvision, "recovery", "create-key");
    fs.mkdirSync(`${active.dir}/bucket`);
    const backup = flags({ backup: `file://${active.dir}/bucket`, backup_key_file: `${active.dir}/backup.key` });
    await active.startPlain("--site=east", ...backup);
    await standby.startPlain("--site=west", `--standby=file://${active.dir}/bucket`, ...backup);
    await page.goto(`${standby.url}/ui/jobs`);
    await active.submit(job("copied", { count: 0 }));
    await expect(page.getByRole("link", { name: "copied" })).toBeVisible();
    await page.getByRole("link", { name: "Recovery" }).click();
    await expect(card(page, "Sites")).toContainText(/west.*standby.*east/);
    await expect(page.locator(".banner")).toBeEmpty();
    await inspect(page, "standby");
  } finally {
    await Promise.all([standby.stop(), active.stop()]);
  }
});

test("empty pages show the command that fills them, and long lists load in pages", async ({ page }) => {
  const region = new Region();
  try {
    await region.startPlain();
    const commands = {
      "": "model deploy",
      models: "model deploy",
      jobs: "job run",
      nodes: "node intro",
      tenants: "team add",
      recovery: "--backup",
    };
    for (const [path, command] of Object.entries(commands)) {
      await page.goto(`${region.url}/ui/${path}`);
      await expect(page.locator("code", { hasText: command })).toBeVisible();
      await inspect(page, `empty-${path || "overview"}`);
    }

    await page.goto(`${region.url}/ui/jobs`);
    for (let i = 0; i < 250; i++) await region.submit(job(`job-${i}`, { count: 0 }));
    await expect(page.getByRole("link", { name: "job-249" })).toBeVisible();
    expect(await page.getByRole("row").count()).toBeLessThan(50);
    await page.keyboard.press("End");
    await expect(page.getByRole("link", { name: "job-0", exact: true })).toBeInViewport();

    await page.goto(`${region.url}/ui/jobs/gone@default`);
    await expect(page.getByRole("alert")).toContainText("not found");
  } finally {
    await region.stop();
  }
});

test("a job's name cannot add flags to a command that users paste", async ({ page }) => {
  const region = new Region();
  try {
    await region.startPlain();
    region.env.PATH = `${root}/out/bin:${process.env.PATH}`;
    const name = "-address=http://127.0.0.1:1/\\'";
    await region.submit(job(name));
    await page.goto(`${region.url}/ui/jobs/${encodeURIComponent(name)}@default`);
    const stored = () => region.api("GET", `/v1/job/${encodeURIComponent(name)}`);
    const paste = async (from: Pick<Page, "locator">) => region.run("sh", "-c", await from.locator("code").innerText());

    expect(await paste(card(page, "Why it waits"))).toContain(name);
    await button(page, "Scale").click();
    await page.getByRole("dialog").getByLabel("Allocations").fill("0");
    // Within single quotes, fish takes a backslash for an escape.
    await expect(page.getByRole("dialog").locator("code")).toContainText(`1/'\\\\'`);
    await paste(page.getByRole("dialog"));
    expect((await stored()).TaskGroups[0].Count).toBe(0);

    // A service without allocations is dead, but keeps its actions.
    await expect.poll(async () => (await stored()).Status).toBe("dead");
    await page.reload();
    await expect(button(page, "Scale")).toBeVisible();
    await button(page, "Stop").click();
    await paste(page.getByRole("dialog"));
    expect((await stored()).Stop).toBe(true);
  } finally {
    await region.stop();
  }
});

test("the editor warns if a job's stored file defines another job", async ({ page }) => {
  const region = new Region();
  try {
    await region.startPlain();
    await region.api("PUT", "/v1/namespace/other", { Name: "other" });
    const Job = await region.api("PUT", "/v1/jobs/parse", { JobHCL: job("mine") });
    const Submission = { Source: job("mine", { namespace: "other" }), Format: "hcl2" };
    await region.api("PUT", "/v1/jobs", { Job, Submission });
    await page.goto(`${region.url}/ui/run/mine@default`);
    for (const [source, warning] of [
      [undefined, "This file defines the job mine in namespace other, not mine in default."],
      [job("yours"), "This file defines the job yours in namespace default, not mine in default."],
      [job("mine"), undefined],
    ]) {
      if (source) await page.getByLabel("Job file").fill(source);
      await button(page, "Plan").click();
      await expect(button(page, "Run")).toBeVisible();
      await expect(page.getByRole("alert")).toHaveText(warning ? [warning] : []);
    }
  } finally {
    await region.stop();
  }
});

test.describe("in a busy region", () => {
  let region: Region;
  let servers: { http: string[] };
  test.beforeAll(async () => void (servers = await startBusy((region = new Region()))));
  test.afterAll(() => region.stop());

  async function open(page: Page, path: string, token = region.token, url = region.url) {
    await page.goto(`${url}/ui/${path}`);
    await page.getByLabel("ACL token").fill(token);
    await button(page, "Log in").click();
    await expect(button(page, "Log out")).toBeVisible();
  }

  test("log in with a token, from another tab, with nomad ui and with OIDC", async ({ page, context }) => {
    const issuer = await identityProvider();
    await region.api("PUT", "/v1/acl/auth-method", {
      Name: "sso",
      Type: "OIDC",
      TokenLocality: "local",
      MaxTokenTTL: "1h",
      Config: {
        OIDCDiscoveryURL: issuer,
        OIDCClientID: "console",
        OIDCClientSecret: "unused",
        AllowedRedirectURIs: [`${region.url}/ui/settings/tokens`],
      },
    });
    await region.api("PUT", "/v1/acl/binding-rule", { AuthMethod: "sso", BindType: "management" });

    await page.goto(`${region.url}/ui/nodes`);
    expect(await page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")).toBe("h2");
    await page.getByLabel("ACL token").fill("wrong");
    await button(page, "Log in").click();
    await expect(page.getByRole("alert")).toContainText("unknown or has expired");
    await inspect(page, "login");
    await button(page, "Log in with sso").click();
    await expect(page.getByRole("link", { name: "lab-1" })).toBeVisible();

    const other = await context.newPage();
    await other.goto(`${region.url}/ui/`);
    await button(other, "Log out").click();
    await other.close();
    await expect(page.getByLabel("ACL token")).toBeVisible();

    for (const [args, heading] of [
      [[], "Overview"],
      [["signs"], "signs"],
    ] as const) {
      const printed = await region.run("nomad", "ui", "-authenticate", "-show-url", ...args);
      await page.goto(printed.match(/https:\S+/)![0]);
      await button(page, "Continue").click();
      await expect(page.getByRole("heading", { level: 1 })).toHaveText(heading);
      expect(page.url()).not.toContain("ott");
      await button(page, "Log out").click();
    }

    const temporary = await region.api("PUT", "/v1/acl/token", { Type: "management", Name: "temporary" });
    await open(page, "jobs", temporary.SecretID);
    await page.goto((await region.run("nomad", "ui", "-authenticate", "-show-url")).match(/https:\S+/)![0]);
    await expect(page.getByText("in place of your current login")).toBeVisible();
    await inspect(page, "link");
    await button(page, "Cancel").click();
    await expect(button(page, "Log out")).toHaveAttribute("title", "Logged in as temporary");
    await region.api("DELETE", `/v1/acl/token/${temporary.AccessorID}`);
    // The page's panels can show alerts of their own before the login form replaces them.
    await expect(page.getByRole("alert").filter({ hasText: "expired or was deleted" })).toBeVisible();
  });

  test("try a detector and tensors", async ({ page }) => {
    await open(page, "models/signs");
    await drop(page, `${root}/examples/ocr/photo.jpg`);
    await expect(page.locator(".box")).toHaveText(["sign", marker]);
    const [image, box] = [
      (await page.locator(".picture img").boundingBox())!,
      (await page.locator(".box").first().boundingBox())!,
    ];
    expect(box.x + box.width / 2).toBeCloseTo(image.x + image.width / 2, -1);
    expect(box.width).toBeCloseTo(Math.max(image.width, image.height) / 2, -1);
    const isTinted = (x: number) =>
      page.locator(".picture canvas").evaluate((canvas: HTMLCanvasElement, x) => {
        return canvas.getContext("2d")!.getImageData(x * canvas.width, 0.48 * canvas.height, 1, 1).data[3] > 0;
      }, x);
    expect([await isTinted(0.45), await isTinted(0.55)]).toEqual([true, false]);
    await inspect(page, "detector");

    await page.getByLabel("Input").selectOption("Tensors");
    await button(page, "Send").click();
    await expect(page.getByRole("log")).toContainText(`"name":"output0"`);
    await inspect(page, "tensors");
  });

  test("promote a version, watch its canary steps and roll it back", async ({ page }) => {
    const production = async () => (await region.api("GET", "/v1/models/fashion")).Aliases.production;
    await open(page, "models/fashion");
    await button(card(page, "Versions"), "Promote").first().click();
    await inspect(page, "promote");
    await confirm(page, "Promote", "rxvision model promote fashion production 2");
    expect(await production()).toBe(2);
    await expect(page.locator("[aria-current=step]")).toContainText("5%");
    await drop(page, photo);
    await expect(card(page, "Try it")).toContainText(/boot/);
    await expect(page.getByText("Latency in milliseconds")).toBeVisible();
    await inspect(page, "model");

    await card(page, "Served by").getByRole("link", { name: "fashion" }).click();
    await expect(page.getByText("canary", { exact: true })).toBeVisible();
    await expect(card(page, "Rollout of fashion")).toContainText("1 of 1 healthy");
    await button(page, "Promote canaries").click();
    await confirm(page, "Promote canaries", "nomad deployment promote");
    await expect(card(page, "Rollout of fashion")).toHaveCount(0);

    await page.goBack();
    await button(page, "Roll back").click();
    await confirm(page, "Roll back", "rxvision model rollback fashion production");
    expect(await production()).toBe(1);
    await expect(card(page, "History")).toContainText("rollback, 2 → 1");

    await region.api("PUT", "/v1/models/fashion/alias/production", { Version: 2 });
    await expect(card(page, "Aliases").getByRole("cell").last()).toContainText("2");
    await eventually(async () => {
      await page.getByLabel("Last").selectOption("1h");
      const traffic = await region.api("GET", "/v1/console/traffic?model=fashion&period=1h");
      for (const name of ["Requests", "Mean", "P99"]) expect(traffic[name].at(-1)).toBeGreaterThan(0);
    });
    await expect(page.getByText("Requests per second")).toBeVisible();
  });

  test("run, edit, scale and stop a job, with its logs and a terminal", async ({ page }) => {
    const name = "ticker/<i>'s";
    const script = `while echo '${marker}' $((i=i+1)); do sleep 1; done`;
    const stored = () => region.api("GET", `/v1/job/${encodeURIComponent(name)}`);
    await open(page, "run");
    await page.getByLabel("Job file").fill("job {");
    await button(page, "Plan").click();
    await expect(page.getByRole("alert")).toContainText("Failed to parse");
    await page.getByLabel("Job file").fill(job(name, { script }));
    await button(page, "Plan").click();
    await button(page, "Run").click();
    await expect(page.getByRole("heading", { level: 1 })).toHaveText(name);
    await expect(page.getByRole("log")).toContainText(`${marker} 4`);

    await page.getByRole("link", { name: "Open a terminal" }).click();
    await button(page, "Connect").click();
    await expect(page.locator(".xterm-rows")).toContainText(/[#$]/);
    await page.keyboard.type("echo $((6 * 7))\n");
    await expect(page.locator(".xterm-rows")).toContainText("42");
    await inspect(page, "terminal");
    const command = await page.locator("code", { hasText: "rxvision job shell" }).innerText();
    expect(await region.run("sh", "-c", `echo 'expr 600 + 54' | ${root}/out/bin/${command}`)).toContain("654");
    await page.keyboard.type("exit 3\n");
    await expect(page.getByText("exited with code 3")).toBeVisible();
    await page.goBack();

    await page.getByRole("link", { name: "Edit" }).click();
    await expect(page.getByLabel("Job file")).toHaveValue(job(name, { script }));
    await page.getByLabel("Job file").fill(job(name, { script, priority: 60 }));
    await button(page, "Plan").click();
    await expect(page.getByLabel("Changes")).toContainText(`Priority: "50" → "60"`);
    await inspect(page, "plan");
    await button(page, "Run").click();
    await expect(page.getByText("priority 60")).toBeVisible();

    await button(page, "Scale").click();
    await page.getByRole("dialog").getByLabel("Allocations").fill("2");
    await confirm(page, "Scale", `nomad job scale -namespace default 'ticker/<i>'\\''s' main 2`);
    await expect(card(page, "Allocations").locator(".badge", { hasText: "running" })).toHaveCount(2);

    await button(page, "Stop").click();
    await button(page, "Cancel").click();
    expect((await stored()).Stop).toBe(false);
    await button(page, "Stop").click();
    await confirm(page, "Stop", "rxvision job stop");
    expect((await stored()).Stop).toBe(true);

    await page.getByRole("link", { name: "Edit and run" }).click();
    await button(page, "Plan").click();
    await button(page, "Run").click();
    await expect(button(page, "Stop")).toBeVisible();
    await region.api("DELETE", `/v1/job/${encodeURIComponent(name)}?purge=true`);
  });

  test("see a preemption, checkpoints, and who holds what a job needs", async ({ page }) => {
    const script = `while sleep 2; do i=$((i+100)); echo step $i; echo "{\\"step\\": $i, \\"path\\": \\"/none\\"}" >$NOMAD_TASK_DIR/rx_checkpoint.json; done`;
    await region.api("PUT", "/v1/operator/scheduler/configuration", {
      PreemptionConfig: { ServiceSchedulerEnabled: true },
    });
    await region.submit(job("train", { script, priority: 20, device: "nvidia/gpu", devices: 2 }));
    await open(page, "jobs/train@default");
    await expect(page.getByRole("img", { name: /checkpoint at step/ })).toBeVisible();
    await region.submit(job("urgent", { priority: 90, device: "nvidia/gpu", devices: 3 }));
    await expect(card(page, "Allocations").locator(".badge")).toHaveText("preempted");
    await expect(card(page, "Why it waits").getByRole("row", { name: /urgent/ })).toContainText("priority is too high");
    await inspect(page, "job");
  });

  test("cordon a GPU and drain a node", async ({ page }) => {
    await open(page, "nodes?q=gpu-");
    await page.getByRole("row").last().getByRole("link").click();
    await expect(card(page, "GPUs")).toBeVisible();
    const node = () => region.api("GET", `/v1/node/${page.url().split("/").pop()}`);
    await button(page, "Cordon").first().click();
    await page.getByLabel("Reason").fill(marker);
    await confirm(page, "Cordon", "rxvision node gpu cordon");
    await expect(card(page, "GPUs").getByText("cordoned", { exact: true })).toBeVisible();
    await expect(page.locator("#marker")).toHaveCount(0);
    await button(page, "Uncordon").click();
    await confirm(page, "Uncordon", "rxvision node gpu uncordon");
    await expect(button(page, "Cordon")).toHaveCount(8);

    await button(page, "Drain").click();
    await confirm(page, "Drain", "rxvision node drain --deadline 60m");
    expect((await node()).SchedulingEligibility).toBe("ineligible");
    await button(page, "Return to service").click();
    await confirm(page, "Return to service", "rxvision node drain --undo");
    expect((await node()).SchedulingEligibility).toBe("eligible");
  });

  test("see what is broken, and find it from the keyboard", async ({ page }) => {
    await open(page, "");
    describeGPUs(region, true);
    await region.submit(job("nightly-export", { script: "echo no such table >&2; exit 1" }));
    await expect(card(page, "Needs attention")).toContainText("is unhealthy");
    await expect(card(page, "Needs attention")).toContainText("nightly-export");
    await expect(page.getByRole("img", { name: /100 GPUs: .* used, .* shared, .* free, 1 broken/ })).toBeVisible();
    const tried: string[] = [];
    page.on("request", (r) => r.url().includes("/try?") && tried.push(r.url()));
    await drop(page, photo);
    await expect(card(page, "Try it")).toContainText("Choose the model that gets photo");
    await inspect(page, "choose");
    expect(tried).toEqual([]);
    await button(page, "fashion default").click();
    await expect(card(page, "Try it")).toContainText(/boot/);
    await inspect(page, "overview");

    await page.keyboard.press("/");
    await page.keyboard.type("n");
    await expect(page.getByRole("option", { name: /nightly-export/ })).toBeVisible();
    await inspect(page, "search");
    await page.keyboard.press("Backspace");
    await page.keyboard.type("lab-\n");
    await expect(card(page, "GPUs")).toContainText("broken");
    await inspect(page, "node");

    const pages = {
      Models: "signs",
      Queue: "vision",
      Jobs: "pretrain-vit",
      Nodes: "lab-1",
      Tenants: "borrows 8",
      Recovery: "east",
    };
    for (const [name, text] of Object.entries(pages)) {
      await page.getByRole("navigation").getByRole("link", { name }).click();
      await expect(page.getByRole("main")).toContainText(text);
      await inspect(page, name.toLowerCase());
    }
    await page.goto(`${region.url}/ui/jobs/nightly-export@default?log=stderr`);
    await expect(page.getByRole("log")).toContainText("no such table");
    await inspect(page, "failing");
  });

  test("add a team and a person, create and revoke a key, and remove the person", async ({ page }) => {
    const dialog = page.getByRole("dialog");
    const row = (title: string, text: string) => card(page, title).getByRole("row").filter({ hasText: text });
    await open(page, "access");
    await button(page, "Add team").click();
    await dialog.getByLabel("Name").fill("pills");
    await dialog.getByLabel("GPUs").fill("3");
    await confirm(page, "Add team", "rxvision team add --gpus 3 pills");
    expect((await region.api("GET", "/v1/namespace/pills")).Quota).toBe("pills");

    await button(row("Teams", "pills"), "Add person").click();
    await dialog.getByLabel("Name").fill("ann");
    await button(dialog, "Add person").click();
    await expect(dialog.locator("code")).toHaveText([/^rxvision login \S+ --team pills/, /^[0-9a-f-]{36}$/]);
    await inspect(page, "new-person");
    await button(dialog, "Close").click();

    await button(page, "Create key").click();
    await dialog.getByLabel("Name").fill("till");
    await dialog.getByLabel("Models").fill("fashion");
    await dialog.getByLabel("Requests per minute").fill("600");
    await button(dialog, "Create key").click();
    await button(dialog, "Close").click();
    await expect(row("Keys", "till")).toContainText("600");
    await inspect(page, "access");
    await button(row("Keys", "till"), "Revoke").click();
    await confirm(page, "Revoke", "rxvision key revoke");
    await expect(row("Keys", "till")).toHaveCount(0);

    await button(row("People", "member of pills"), "Remove").click();
    await button(dialog, "Remove").click();
    await button(dialog, "Close").click();
    await expect(row("People", "member of pills")).toHaveCount(0);
  });

  test("a read-only token sees its own tenant and has no actions", async ({ page }) => {
    const token = await region.tokenFor(
      "reader",
      `namespace "default" { policy = "read" }
      namespace "vision" { policy = "read" }
      model "fashion" { capabilities = ["read"] }
      node { policy = "read" }`,
    );
    await open(page, "jobs", token);
    await expect(page.getByRole("link", { name: "pretrain-vit" })).toBeVisible();
    const nodes = await region.api("GET", "/v1/console/nodes");
    const paths = [
      "",
      "jobs",
      "jobs/pretrain-vit@vision",
      "jobs/fashion@default",
      "models",
      "models/fashion",
      "queue",
      "tenants",
    ];
    for (const path of [...paths, ...nodes.Rows.map((n: { ID: string }) => `nodes/${n.ID}`)]) {
      await page.goto(`${region.url}/ui/${path}`);
      await expect(page.locator(".card").first()).toBeVisible();
      await expect(page.locator(".loading")).toHaveCount(0);
      expect(await page.getByRole("main").innerText(), path).not.toMatch(
        /speech|whisper|notebooks|Finds signs|Drop a photo/,
      );
      const controls = await page.locator("main button, main .button").allInnerTexts();
      expect(controls.join("\n"), path).not.toMatch(/Run|Edit|Stop|Scale|Promote|Roll|Drain|ordon|terminal|Fail/);
    }
    for (const path of ["jobs/notebooks@speech", "models/signs", "recovery"]) {
      await page.goto(`${region.url}/ui/${path}`);
      await expect(page.getByRole("alert")).toContainText("Permission denied: this needs ");
    }
  });

  test("a reused name does not get the charts of the deleted model", async () => {
    const requests = async (model: string, period: string) =>
      ((await region.api("GET", `/v1/console/traffic?model=${model}&period=${period}`)).Requests ?? []) as number[];
    await eventually(async () => {
      await region.api("POST", "/v1/console/model/signs/try?task=detect", fs.readFileSync(photo));
      for (const period of ["10m", "1h"]) expect((await requests("signs", period)).some(Boolean)).toBe(true);
    });
    await region.api("DELETE", "/v1/job/signs?purge=true");
    await eventually(() => region.api("DELETE", "/v1/models/signs"));
    await region.run(rxvision, "model", "push", "signs", "signs.onnx");
    await eventually(async () => expect(await requests("signs", "1h")).not.toEqual([])); // Prometheus has been asked
    for (const period of ["10m", "1h"]) {
      expect((await requests("signs", period)).filter(Boolean), period).toEqual([]);
      expect((await requests("", period)).some(Boolean), period).toBe(true);
    }
  });

  test("a hidden tab closes its stream, and catches up when it is shown", async ({ page }) => {
    const show = (visible: boolean) =>
      page.evaluate((value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      }, !visible);
    const opened = page.waitForResponse(/stream/);
    await open(page, "tenants");
    await opened;
    await Promise.all([page.waitForEvent("requestfailed", (r) => r.url().endsWith("/stream")), show(false)]);
    await region.api("PUT", "/v1/namespace", { Name: "latecomer" });
    await show(true);
    await expect(card(page, "latecomer")).toBeVisible();
  });

  test("say when the leader or the server is lost, and recover", async ({ page }) => {
    const { Servers } = await region.api("GET", "/v1/operator/raft/configuration");
    const leader = +Servers.find((s: { Leader: boolean }) => s.Leader).Node[1];
    const [own, third] = [(leader + 1) % 3, (leader + 2) % 3];
    region.url = `https://${servers.http[own]}`;
    async function expectLive(name: string) {
      await eventually(() => region.submit(job(name, { count: 0 })));
      await expect(page.getByRole("link", { name })).toBeVisible();
      await expect(page.locator(".banner")).toBeEmpty();
    }
    await open(page, "jobs");
    await region.kill(`s${leader}`);
    await expectLive("after-election");

    await region.kill(`s${third}`);
    await expect(page.locator(".banner")).toContainText("no leader");
    await region.kill(`s${own}`);
    await expect(page.locator(".banner")).toContainText("connection to the server is lost");
    await expect(page.getByRole("link", { name: "pretrain-vit" })).toBeVisible();
    await inspect(page, "lost");
    for (const i of [0, 1, 2]) region.restart(`s${i}`);
    await expectLive("after-outage");
  });
});
