// jobs/platform/cdn.nomad.hcl on a real Nomad, in front of a server with TLS and ACLs.
import { expect, test } from "@playwright/test";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import type { IncomingMessage } from "node:http";
import https from "node:https";
import net from "node:net";
import { addresses, eventually, flags, Region, root, rxlab, rxvision } from "./region";

const MiB = 2 ** 20;
const sha256 = (data: Buffer) => createHash("sha256").update(data).digest("hex");
const port = (address: string) => +address.split(":")[1];

let region: Region;
let cdn = "";
let originBytes = 0; // that the server has sent to the CDN

async function get(url: string, headers: Record<string, string> = {}) {
  const request = https.get(url, { headers, ca: fs.readFileSync(`${region.dir}/ca.pem`), agent: false });
  const [response] = (await once(request, "response")) as [IncomingMessage];
  const body = Buffer.concat(await response.toArray());
  return { status: response.statusCode, hit: "cache-status" in response.headers, body };
}

/** Pushes random bytes as a model, which the simulated node accepts. */
async function push(name: string, size: number) {
  const content = randomBytes(size);
  await eventually(() => region.api("PUT", `/v1/models/${name}`, content));
  return content;
}

const sign = async (name: string, ...more: string[]) =>
  (await region.run(rxvision, "model", "url", name, "--cdn", cdn, ...more)).trim();

test.beforeAll(async () => {
  region = new Region();
  const { http, rpc } = await region.startSecure(1);
  region.start(
    "nodes",
    rxlab,
    "bench",
    "nodes",
    ...(await region.enroll("nodes", rpc)),
    ...flags({ ca: "ca.pem", count: 1, check_models: true }),
  );

  const [edge, meter] = await addresses(2);
  net
    .createServer((client) => {
      const server = net.connect(port(http[0]), "127.0.0.1").on("data", (data) => (originBytes += data.length));
      client
        .on("error", () => server.destroy())
        .pipe(server.on("error", () => client.destroy()))
        .pipe(client);
    })
    .listen(port(meter), "127.0.0.1")
    .unref();

  const nomad = await region.startNomad();
  const inNomad = (...args: string[]) =>
    region.run("env", "-C", `${root}/jobs/platform`, `NOMAD_ADDR=${nomad}`, "nomad", ...args);
  const [, forBrowsers] = fs.readFileSync(`${region.dir}/s0.pem`, "utf8").split(/(?=-----BEGIN)/);
  const variables = {
    cert_file: region.write("edge.pem", forBrowsers + fs.readFileSync(`${region.dir}/s0-key.pem`)),
    ca: fs.readFileSync(`${region.dir}/ca.pem`, "utf8"),
    origin: meter,
    origin_name: "server.global.rxvision",
    bind: "127.0.0.1",
    port: port(edge),
    cache_mb: 32,
  };
  const settings = Object.entries(variables).map(([name, value]) => `-var=cdn_${name}=${value}`);
  await eventually(() => inNomad("job", "run", "-detach", ...settings, "cdn.nomad.hcl"));

  cdn = `https://${edge}`;
  const script = (await get(`${region.url}/ui/`)).body.toString().match(/\/ui\/assets\/[^"]+/)![0];
  await eventually(async () => expect((await get(cdn + script)).hit).toBe(true)).catch(async (error) => {
    console.log(await region.run("sh", "-c", "tail -n 20 nomad/alloc/*/alloc/logs/*.0"));
    throw error;
  });
});

test.afterAll(() => region.stop());

test("the origin sends a model once for 100 downloads", async () => {
  const content = await push("popular", 6 * MiB);
  const urls = await Promise.all([1, 2, 3, 4].map((i) => sign("popular", `--ttl=${10 + i}m`)));
  const before = originBytes;
  for (let round = 0; round < 5; round++) {
    const downloads = await Promise.all(Array.from({ length: 20 }, (_, i) => get(urls[i % 4])));
    expect(downloads.map((d) => sha256(d.body))).toEqual(Array(20).fill(sha256(content)));
  }
  const ratio = (originBytes - before) / content.length;
  console.log(`MEASURED bytes that the origin sends for 100 downloads: ${ratio.toFixed(3)} × the model`);
  expect(ratio).toBeLessThanOrEqual(1.1);
});

test("ranges, and a file larger than the cache", async () => {
  for (const [name, size, cached] of [
    ["small", MiB, true],
    ["large", 48 * MiB, false],
  ] as const) {
    const content = await push(name, size);
    const url = await sign(name);
    const head = await region.run("curl", "-fsI", "--noproxy", "*", "--cacert", "ca.pem", url);
    expect(head.toLowerCase()).toContain(`content-length: ${size}\r`);
    for (const hit of [false, cached]) {
      const part = await get(url, { Range: "bytes=900000-900099" });
      expect(part).toEqual({ status: 206, hit, body: content.subarray(900_000, 900_100) });
    }
    expect(sha256((await get(url)).body)).toBe(sha256(content));
  }
  expect((await get(await sign("small"))).hit).toBe(true); // the large file has not evicted it
});

test("a cached file needs a valid signature, and a model that still exists", async () => {
  await push("ours", 1000);
  await push("theirs", 1000);
  const [ours, theirs] = [new URL(await sign("ours")), new URL(await sign("theirs"))];
  const brief = await sign("ours", "--ttl=2s");
  await get(ours.href);
  expect((await get(ours.href)).hit).toBe(true);

  const path = cdn + ours.pathname;
  for (const url of [path, `${path}?`, path + theirs.search, ours.href.replace("signature=", "signature=A")]) {
    expect((await get(url, { "X-Rxvision-Size": "1", "If-None-Match": "*" })).status, url).toBe(403);
  }
  await eventually(async () => expect((await get(brief)).status).toBe(403));
  await region.api("DELETE", "/v1/models/ours");
  expect((await get(ours.href)).status).toBe(403);
});

test("the API is never cached", async () => {
  await push("private", 1000);
  const stranger = await region.tokenFor("stranger", `model "other" { capabilities = ["read"] }`);
  const { Digest } = await region.api("GET", "/v1/models/private/versions/1");
  for (const [path, refusal] of [
    ["/v1/models/private", 403],
    [`/v1/artifacts/${Digest}`, 404],
  ] as const) {
    for (const [token, status] of [
      [region.token, 200],
      [region.token, 200],
      [stranger, refusal],
      ["", 403],
    ] as const) {
      expect(await get(cdn + path, { "X-Nomad-Token": token }), path).toMatchObject({ status, hit: false });
    }
  }
  const url = await sign("private");
  await get(url);
  expect(await get(url, { "X-Nomad-Token": region.token })).toMatchObject({ status: 200, hit: false });
});

test("the console works through the CDN, and follows changes", async ({ page }) => {
  const script = page.waitForResponse(/assets.*\.js/);
  await page.goto(`${cdn}/ui/models`);
  expect((await script).headers()["cache-status"]).toContain("hit");
  await page.getByLabel("ACL token").fill(region.token);
  await Promise.all([page.waitForResponse(/stream/), page.keyboard.press("Enter")]);
  await push("fresh", 1000);
  await page.getByRole("link", { name: "fresh" }).click();
  await page.getByRole("button", { name: "Promote" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Promote" }).click();
  await expect(page.getByRole("button", { name: "Roll back" })).toBeVisible();
});
