// Real regions for the browser to look at.
import { expect } from "@playwright/test";
import { type ChildProcess, execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import { promisify } from "node:util";

export const root = path.resolve(import.meta.dirname, "../../..");
export const rxvision = `${root}/out/bin/rxvision`;
export const rxlab = `${root}/out/bin/rxlab`;

/** Chromium's home directory, with the CAs that it trusts. */
export const browserHome = fs.mkdtempSync(path.join(os.tmpdir(), "browser-"));
const certutil = (...args: string[]) => execFileSync("certutil", ["-d", `sql:${browserHome}/.pki/nssdb`, ...args]);
fs.mkdirSync(`${browserHome}/.pki/nssdb`, { recursive: true });
certutil("-N", "--empty-password");
process.on("exit", () => fs.rmSync(browserHome, { recursive: true, force: true }));

/** Repeats a step until it succeeds. */
export const eventually = (step: () => Promise<unknown>) => expect(step).toPass({ timeout: 120_000, intervals: [250] });

/** Returns loopback addresses with different free ports. */
export async function addresses(n: number): Promise<string[]> {
  const servers = Array.from({ length: n }, () => net.createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const found = servers.map((server) => `127.0.0.1:${(server.address() as net.AddressInfo).port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return found;
}

/** Turns { data_dir: "x" } into ["--data-dir=x"]. */
export const flags = (values: Record<string, string | number | boolean>) =>
  Object.entries(values).map(([name, value]) => `--${name.replaceAll("_", "-")}=${value}`);

/** A directory with processes, and a client of their API. */
export class Region {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), "console-"));
  url = "";
  token = "";
  env: Record<string, string> = {};
  private running = new Map<string, { child: ChildProcess; again: () => void }>();

  constructor() {
    fs.chmodSync(this.dir, 0o755); // tasks run as other users
  }

  private options = () => ({
    cwd: this.dir,
    env: { ...process.env, NOMAD_ADDR: this.url, NOMAD_TOKEN: this.token, ...this.env },
  });

  write(name: string, content: string | Uint8Array, mode = 0o600): string {
    fs.writeFileSync(path.join(this.dir, name), content, { mode });
    return path.join(this.dir, name);
  }

  run = async (program: string, ...args: string[]) => (await promisify(execFile)(program, args, this.options())).stdout;
  log = (name: string) => fs.readFileSync(path.join(this.dir, `${name}.log`), "utf8");

  start(name: string, program: string, ...args: string[]) {
    const log = fs.openSync(path.join(this.dir, `${name}.log`), "a");
    const child = spawn(program, args, { ...this.options(), stdio: ["ignore", log, log] });
    this.running.set(name, { child, again: () => this.start(name, program, ...args) });
  }

  async kill(name: string, signal: NodeJS.Signals = "SIGKILL") {
    const { child } = this.running.get(name)!;
    if (child.exitCode === null && child.signalCode === null && child.kill(signal)) await once(child, "exit");
  }

  restart = (name: string) => this.running.get(name)!.again();

  async api(method: string, route: string, data?: unknown) {
    const raw = Buffer.isBuffer(data);
    const request = (this.url.startsWith("https:") ? https : http).request(this.url + route, {
      method,
      headers: { "X-Nomad-Token": this.token, "Content-Type": `application/${raw ? "octet-stream" : "json"}` },
      ca: this.env.NOMAD_CACERT && fs.readFileSync(this.env.NOMAD_CACERT),
      agent: false,
      signal: AbortSignal.timeout(60_000),
    });
    request.on("error", () => {}).end(raw ? data : JSON.stringify(data)); // a refusal may interrupt the upload
    const [response] = (await once(request, "response")) as [http.IncomingMessage];
    const text = Buffer.concat(await response.toArray()).toString();
    if (response.statusCode! >= 300) throw new Error(`${method} ${route}: ${response.statusCode} ${text}`);
    return text ? JSON.parse(text) : undefined;
  }

  async submit(source: string) {
    const job = await this.api("PUT", "/v1/jobs/parse", { JobHCL: source });
    await this.api("PUT", "/v1/jobs", { Job: job, Submission: { Source: source, Format: "hcl2" } });
  }

  /** Creates a token with a policy of the same name. */
  async tokenFor(name: string, rules: string): Promise<string> {
    await this.api("PUT", `/v1/acl/policy/${name}`, { Name: name, Rules: rules });
    return (await this.api("PUT", "/v1/acl/token", { Name: name, Type: "client", Policies: [name] })).SecretID;
  }

  /** Stops the processes, last one first, and keeps their logs in out/console. */
  async stop() {
    fs.mkdirSync(`${root}/out/console`, { recursive: true });
    for (const name of [...this.running.keys()].reverse()) {
      await this.kill(name, "SIGTERM");
      fs.writeFileSync(`${root}/out/console/${name}.log`, this.log(name));
    }
    await this.run("rm", "-rf", "--one-file-system", this.dir).catch((error) => console.warn(error.message));
  }

  /** Starts one server without TLS and ACLs, and returns its address for agents. */
  async startPlain(...more: string[]): Promise<string> {
    const [http_addr, rpc_addr, raft_addr] = await addresses(3);
    this.url = `http://${http_addr}`;
    this.start(
      "server",
      rxvision,
      "server",
      "--dev",
      ...flags({ data_dir: "server", http_addr, rpc_addr, raft_addr }),
      ...more,
    );
    await eventually(() => this.api("GET", "/v1/jobs"));
    return rpc_addr;
  }

  /** Starts `rxvision dev`. */
  async startDev(...more: string[]) {
    const [http_addr, rpc_addr, raft_addr, agent_http_addr, gateway_addr] = await addresses(5);
    this.url = `http://${http_addr}`;
    this.env.GATEWAY = `http://${gateway_addr}`;
    this.start(
      "dev",
      rxvision,
      "dev",
      ...flags({ http_addr, rpc_addr, raft_addr, agent_http_addr, gateway_addr }),
      ...more,
    );
    await expect.poll(() => this.log("dev"), { timeout: 120_000 }).toContain("Press Ctrl-C");
  }

  /** Starts Nomad as a server and a client, and returns its URL. */
  async startNomad(): Promise<string> {
    const [http, rpc, serf] = (await addresses(3)).map((address) => address.split(":")[1]);
    const config = this.write(
      "nomad.hcl",
      `data_dir = "${this.dir}/nomad"
      disable_update_check = true
      ports {\n http = ${http}\n rpc = ${rpc}\n serf = ${serf}\n}
      consul {\n auto_advertise = false\n client_auto_join = false\n server_auto_join = false\n}
      client {\n cpu_total_compute = 2000\n options = { "driver.allowlist" = "raw_exec", "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }\n}`,
    );
    fs.mkdirSync(`${this.dir}/nomad`, 0o755);
    this.start("nomad", "nomad", "agent", "-dev", "-log-level=info", `-config=${config}`);
    const url = `http://127.0.0.1:${http}`;
    await eventually(async () => (await fetch(`${url}/v1/jobs`)).json());
    return url;
  }

  /** Starts the servers s0, s1 and so on, with TLS and ACLs. The client calls s0. */
  async startSecure(count: number, ...more: string[]) {
    const all = await addresses(3 * count);
    const [http, rpc, raft] = [0, 1, 2].map((i) => all.slice(i * count, (i + 1) * count));
    await this.run(rxvision, "tls", "ca", "create");
    await this.run(rxvision, "keyring", "create-key");
    fs.mkdirSync(`${this.dir}/models`);
    for (let i = 0; i < count; i++) {
      const name = `s${i}`;
      await this.run(rxvision, "tls", "cert", "create", "--server", "--name", name, "--additional-ip", "127.0.0.1");
      this.start(
        name,
        rxvision,
        "server",
        ...more,
        ...flags({
          name,
          data_dir: name,
          http_addr: http[i],
          rpc_addr: rpc[i],
          raft_addr: raft[i],
          bootstrap_expect: count,
          retry_join: raft.join(),
          blobs: `file://${this.dir}/models?shared=true`,
          keyring_key_file: "keyring.key",
          tls_ca: "ca.pem",
          tls_cert: `${name}.pem`,
          tls_key: `${name}-key.pem`,
          node_ca_cert: "node-ca.pem",
          node_ca_key: "node-ca-key.pem",
        }),
      );
    }
    this.url = `https://${http[0]}`;
    this.env.NOMAD_CACERT = `${this.dir}/ca.pem`;
    await eventually(() => this.api("GET", "/v1/status/leader"));
    await eventually(async () => (this.token = (await this.api("PUT", "/v1/acl/bootstrap")).SecretID));

    // Import the CA as the guide says.
    await this.run("env", `XDG_CONFIG_HOME=${this.dir}`, rxvision, "login", this.url);
    certutil("-A", "-t", "C,,", "-n", this.dir, "-i", `${this.dir}/rxvision/ca.pem`);
    return { http, rpc };
  }

  /** Returns the flags with which a node or a gateway enrolls. */
  async enroll(name: string, servers: string[], ...intro: string[]): Promise<string[]> {
    const file = this.write(`${name}.token`, await this.run(rxvision, "node", "intro", ...intro));
    return flags({ server: servers.join(), intro_token_file: file });
  }
}
