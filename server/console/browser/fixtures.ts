// A busy region, with three servers, a backup, a real agent, simulated nodes, a gateway and Prometheus.
import { expect } from "@playwright/test";
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import { addresses, eventually, flags, Region, root, rxlab, rxvision } from "./region";

/** Text that would show if a page took it for HTML. */
export const marker = "<b id=marker>bold</b>";
export const photo = `${root}/examples/fashion/images/0000-9.png`;

// Just enough of Protocol Buffers to write small ONNX models.
const varint = (n: number): number[] => (n < 128 ? [n] : [(n % 128) + 128, ...varint(n >> 7)]);
const int = (field: number, n: number) => Buffer.from([field << 3, ...varint(n)]);
function nest(field: number, ...parts: (Buffer | string)[]) {
  const body = Buffer.concat(parts.map((part) => Buffer.from(part)));
  return Buffer.concat([Buffer.from([(field << 3) | 2, ...varint(body.length)]), body]);
}
const dimension = (n: number | string) => nest(1, typeof n === "string" ? nest(2, n) : int(1, n));
const value = (field: number, name: string, shape: (number | string)[], type = 1) =>
  nest(field, nest(1, name), nest(2, nest(1, int(1, type), nest(2, ...shape.map(dimension)))));
const graph = (...parts: Buffer[]) =>
  Buffer.concat([int(1, 8), nest(8, int(2, 17)), nest(7, nest(2, "graph"), ...parts)]);

/** A model that returns its two inputs. */
export const echo = graph(
  nest(1, nest(1, "x"), nest(2, "y"), nest(4, "Identity")),
  value(11, "x", ["n", 2]),
  value(12, "y", ["n", 2]),
);

/** Writes a text model that embeds "cat" as (3, 4), and returns its folder. */
export function embedder(region: Region): string {
  const table = Buffer.from(new Float32Array([0, 1, 3, 4]).buffer);
  const model = { unk_token: "?", max_input_chars_per_word: 9, vocab: { "?": 0, cat: 1 } };
  fs.mkdirSync(`${region.dir}/words`);
  region.write("words/tokenizer.json", JSON.stringify({ pre_tokenizer: { type: "BertPreTokenizer" }, model }));
  region.write("words/sentence_bert_config.json", `{"max_seq_length": 16}`);
  region.write(
    "words/model.onnx",
    graph(
      nest(1, nest(1, "w"), nest(1, "input_ids"), nest(2, "last_hidden_state"), nest(4, "Gather")),
      nest(5, int(1, 2), int(1, 2), int(2, 1), nest(8, "w"), nest(9, table)),
      value(11, "input_ids", ["n", "tokens"], 7),
      value(12, "last_hidden_state", ["n", "tokens", 2]),
    ),
  );
  return "words";
}

/** Starts Redis with the values that Feast wrote for the gateway's tests, and returns the project's settings. */
export async function startFeatures(region: Region): Promise<string> {
  const data = `${root}/gateway/feast/testdata`;
  const [address] = await addresses(1);
  const port = address.split(":")[1];
  region.start("redis", "redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "");
  const quote = (text: string) => `"${Buffer.from(text, "base64").toString("hex").replace(/../g, "\\x$&")}"`;
  const hashes: string[][] = JSON.parse(fs.readFileSync(`${data}/redis.json`, "utf8"));
  region.write("values", hashes.map((hash) => `HSET ${hash.map(quote).join(" ")}\n`).join(""));
  await eventually(() => region.run("sh", "-c", `redis-cli -p ${port} ping && redis-cli -p ${port} <values`));
  const online_store = { type: "redis", connection_string: address };
  return region.write(
    "feature_store.yaml",
    JSON.stringify({
      project: "shop",
      registry: `${data}/registry.db`,
      online_store,
      entity_key_serialization_version: 3,
    }),
  );
}

/** Returns an ONNX model that always finds two objects with masks. Its metadata is what Ultralytics writes. */
function detector(): Buffer {
  const rows = new Float32Array(7 * 9); // center, size, two scores and the mask's weight, for nine candidates
  [4, 4, 4, 2, 0.9, 0, 1].forEach((v, k) => (rows[k * 9] = v));
  [6, 5, 2, 1, 0, 0.5, -1].forEach((v, k) => (rows[k * 9 + 1] = v));
  const leftHalf = Buffer.from(new Float32Array([1, -1]).buffer);
  const metadata = { names: `{0: 'sign', 1: '${marker}'}`, stride: "32", task: "segment", imgsz: "[8, 8]" };
  return Buffer.concat([
    graph(
      nest(1, nest(1, "w"), nest(2, "output0"), nest(4, "Identity")),
      nest(1, nest(1, "p"), nest(2, "output1"), nest(4, "Identity")),
      nest(5, int(1, 1), int(1, 1), int(1, 1), int(1, 2), int(2, 1), nest(8, "p"), nest(9, leftHalf)),
      nest(5, int(1, 1), int(1, 7), int(1, 9), int(2, 1), nest(8, "w"), nest(9, Buffer.from(rows.buffer))),
      value(11, "images", [1, 3, 8, 8]),
      value(12, "output0", [1, 7, 9]),
      value(12, "output1", [1, 1, 1, 2]),
    ),
    ...Object.entries(metadata).map(([key, text]) => nest(14, nest(1, key), nest(2, text))),
  ]);
}

/** Starts an OpenID Connect provider that logs everyone in at once. */
export async function identityProvider() {
  const [address] = await addresses(1);
  const issuer = `http://${address}`;
  const { publicKey, privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const encode = (value: object) => Buffer.from(JSON.stringify(value)).toString("base64url");
  let nonce: string | null;
  const server = http.createServer((request, response) => {
    const { pathname, searchParams: query } = new URL(request.url!, issuer);
    if (pathname === "/authorize") {
      nonce = query.get("nonce");
      const back = `${query.get("redirect_uri")}?code=1&state=${encodeURIComponent(query.get("state")!)}`;
      return response.writeHead(302, { Location: back }).end();
    }
    const now = Math.floor(Date.now() / 1000);
    const jwt = `${encode({ alg: "RS256" })}.${encode({ iss: issuer, sub: "ada", aud: "console", nonce, iat: now, exp: now + 600 })}`;
    const id_token = `${jwt}.${sign("sha256", Buffer.from(jwt), privateKey).toString("base64url")}`;
    const answers: Record<string, object> = {
      "/keys": { keys: [publicKey.export({ format: "jwk" })] },
      "/token": { access_token: "unused", token_type: "Bearer", id_token },
      "/.well-known/openid-configuration": {
        issuer,
        authorization_endpoint: `${issuer}/authorize`,
        token_endpoint: `${issuer}/token`,
        jwks_uri: `${issuer}/keys`,
        id_token_signing_alg_values_supported: ["RS256"],
      },
    };
    response.writeHead(200, { "Content-Type": "application/json" }).end(JSON.stringify(answers[pathname] ?? {}));
  });
  await once(server.listen(+address.split(":")[1], "127.0.0.1").unref(), "listening");
  return issuer;
}

type JobSettings = {
  count?: number;
  namespace?: string;
  priority?: number;
  pool?: string;
  device?: string;
  devices?: number;
  script?: string;
};

export const job = (name: string, s: JobSettings = {}) => `job ${JSON.stringify(name)} {
  namespace = "${s.namespace ?? "default"}"
  priority  = ${s.priority ?? 50}
  node_pool = "${s.pool ?? "default"}"

  group "main" {
    meta {
      rx_preemptible = "true"
    }

    count = ${s.count ?? 1}

    update {
      max_parallel = 0
    }

    restart {
      attempts = 0
    }

    task "main" {
      driver = "raw_exec"

      config {
        command = "/bin/sh"
        args    = ["-c", ${JSON.stringify(s.script ?? "exec sleep 3600")}]
      }

      resources {
        cpu    = 20
        memory = 32
        ${s.device ? `device "${s.device}" { count = ${s.devices ?? 1} }` : ""}
      }
    }
  }
}
`;

/** Returns the example job that serves a model in a canary rollout. */
export const serving = (name: string, model: string) =>
  fs
    .readFileSync(`${root}/jobs/examples/rollout.nomad.hcl`, "utf8")
    .replace(`job "rollout"`, `job "${name}"`)
    .replace(`model = "fashion"`, `model = "${model}"`)
    .replace("count = 2", "count = 1")
    .replace("cpu    = 200", "cpu    = 50")
    .replace("5% 10m, 30% 10m", "5% 10m, 30% 10m, 60% 30m")
    .replace(/.*rx_canary_max_latency.*\n/, "");

/** Describes the agent's four GPUs to the fake NVML library. The first is busy, and the last may have fallen off the bus. */
export function describeGPUs(region: Region, broken: boolean) {
  const gpus = [0, 1, 2, 3].map(
    (i) => `${i}.uuid GPU-${`${i}a`.repeat(4)}-0000-0000-0000-000000000000
${i}.name NVIDIA L4\n${i}.mem 23034\n${i}.gpu% ${i ? 0 : 93}\n${i}.mem% 5\n`,
  );
  region.env.RX_FAKE_NVML = region
    .write("gpus.new", `driver 550.54.15\ncuda 12040\ncount 4\n${gpus.join("")}${broken ? "3.lost 1\n" : ""}`, 0o644)
    .slice(0, -4);
  fs.renameSync(`${region.dir}/gpus.new`, region.env.RX_FAKE_NVML);
}

/** Builds the fake NVML library, and returns its path. */
export async function fakeNVML(region: Region) {
  describeGPUs(region, false);
  await region.run("gcc", "-shared", "-fPIC", "-o", "nvml.so", `${root}/agent/gpu/testdata/fake_nvml.c`);
  return `${region.dir}/nvml.so`;
}

export async function startBusy(region: Region) {
  const [gateway, agent, prometheus] = await addresses(3);
  await region.run(rxvision, "recovery", "create-key");
  fs.mkdirSync(`${region.dir}/bucket`);
  const servers = await region.startSecure(
    3,
    ...flags({
      gateway_url: `http://${gateway}`,
      prometheus_address: `http://${prometheus}`,
      cost_interval: "10s",
      site: "east",
      backup: `file://${region.dir}/bucket`,
      backup_key_file: "backup.key",
    }),
  );

  const nvml_library = await fakeNVML(region);
  region.start(
    "agent",
    rxvision,
    "agent",
    ...(await region.enroll("agent", servers.rpc)),
    ...flags({
      name: "lab-1",
      tls_ca: "ca.pem",
      data_dir: `${region.dir}/agent`,
      http_addr: agent,
      task_addr: "127.0.0.1",
      raw_exec: true,
      allow_unisolated: true,
      stop_tasks_on_exit: true,
      nvml_library,
      docker_host: "none",
      podman_host: "none",
      consul_addr: "none",
    }),
  );
  region.start(
    "gateway",
    rxvision,
    "gateway",
    ...(await region.enroll("gateway", servers.rpc, "--role", "gateway")),
    ...flags({ tls_ca: "ca.pem", data_dir: "gateway", http_addr: gateway, grpc_addr: "" }),
  );
  await region.api("PUT", "/v1/node/pools", { Name: "training" });
  region.start(
    "nodes",
    rxlab,
    "bench",
    "nodes",
    ...(await region.enroll("nodes", servers.rpc, "--uses", "12", "--node-pool", "training")),
    ...flags({ ca: "ca.pem", count: 12, profile: "gpu", prefix: "gpu", node_pool: "training" }),
  );
  const scrape = {
    job_name: "gateway",
    scrape_interval: "2s",
    static_configs: [{ targets: [gateway] }],
    authorization: { credentials: region.token },
  };
  region.start(
    "prometheus",
    "prometheus",
    `--web.listen-address=${prometheus}`,
    `--config.file=${region.write("prometheus.yml", JSON.stringify({ scrape_configs: [scrape] }))}`,
  );

  for (const [name, gpus] of [
    ["vision", 40],
    ["speech", 56],
  ] as const) {
    const limit = { Region: "global", RegionLimit: { Devices: [{ Name: "nvidia/gpu", Count: gpus }] } };
    await region.api("PUT", "/v1/quota", { Name: name, Limits: [limit] });
    await region.api("PUT", "/v1/namespace", {
      Name: name,
      Quota: name,
      Description: `The ${name} team`,
      Meta: { rx_cohort: "research" },
    });
  }
  await expect.poll(() => region.api("GET", "/v1/nodes")).toHaveLength(13);
  const training = { pool: "training", device: "nvidia/gpu" };
  await region.submit(job("pretrain-vit", { ...training, namespace: "vision", count: 6, devices: 8 }));
  await expect.poll(() => region.api("GET", "/v1/job/pretrain-vit/allocations?namespace=vision")).toHaveLength(6);
  await region.submit(job("finetune-whisper", { ...training, namespace: "speech", count: 7, devices: 3 }));
  await region.submit(
    job("notebooks", { ...training, namespace: "speech", count: 14, device: "nvidia/gpu-milli", devices: 250 }),
  );

  const fashion = `${root}/examples/fashion/fashion.onnx`;
  await eventually(() =>
    region.run(rxvision, "model", "push", "fashion", fashion, "--description", "Classifies clothes"),
  );
  await region.run(
    rxvision,
    "model",
    "push",
    "fashion",
    fashion,
    "--labels",
    region.write("labels", "top trouser pullover dress coat sandal shirt sneaker bag boot ".replaceAll(" ", "\n")),
  );
  await region.run(
    rxvision,
    "model",
    "push",
    "signs",
    region.write("signs.onnx", detector()),
    "--description",
    "Finds signs",
  );
  await region.api("PUT", "/v1/models/fashion/alias/production", { Version: 1 });
  await region.submit(serving("fashion", "fashion@production"));
  await region.submit(serving("signs", "signs"));
  await eventually(async () => {
    if ((await region.api("GET", "/v1/job/fashion/deployment"))?.Status !== "successful")
      throw new Error("not deployed");
  });

  // Requests for the charts. Some fail while a test stops a server or a replica.
  const load = { method: "POST", body: fs.readFileSync(photo), headers: { "X-Nomad-Token": region.token } };
  const send = () =>
    fetch(`http://${gateway}/v1/models/fashion/classify`, load).then(
      (r) => r.text(),
      () => {},
    );
  setInterval(() => Math.random() < 0.6 + 0.4 * Math.sin(Date.now() / 9000) && send(), 100).unref();
  return servers;
}
