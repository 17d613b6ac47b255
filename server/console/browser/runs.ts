// Runs that write event files with TensorBoard's own packages, and TensorBoard itself.
import { expect } from "@playwright/test";
import fs from "node:fs";
import { addresses, eventually, flags, type Region, root, rxvision } from "./region";

const programs = `${root}/out/tools/tensorboard/bin`;
export const python = `${programs}/python`;

/** Submits a Python script as a job with a checkpoint directory, and a group for each value of its argument. */
export async function train(region: Region, name: string, script: string, values = [1], resources = "") {
  const file = region.write(`${name}.py`, `import os, sys, time\nos.chdir(os.environ["RX_CHECKPOINT_DIR"])\n${script}`);
  const group = (value: number) => `group "item-${value}" {
    meta {\n rx_checkpoint = true\n rate = ${value}\n}
    restart { attempts = 0 }
    reschedule {\n attempts = 0\n unlimited = false\n}
    task "main" {
      driver = "raw_exec"
      config {\n command = "${python}"\n args = ["-u", "${file}", "${value}"]\n}
      resources {\n cpu = 50\n memory = 200\n ${resources}\n}
    }
  }\n`;
  await region.submit(`job "${name}" {\n type = "batch"\n ${values.map(group).join("")} }`);
}

/** Waits for a run, and returns a folder with its files. */
export async function resultsOf(region: Region, name: string): Promise<string> {
  const dir = fs.mkdtempSync(`${region.dir}/results-`);
  await eventually(() => region.api("GET", `/v1/history/job/${name}`)); // `job wait` would read the event files
  await region.run(rxvision, "job", "download", name, "*tfevents*", "-o", dir);
  return dir;
}

type Points = [time: number, step: number, value: number][];

/** Starts TensorBoard, and returns the points of "loss" once each of its runs has reached a step. */
export async function startTensorBoard(region: Region, logdir: string, runs: string[], lastStep: number) {
  const [host, port] = (await addresses(1))[0].split(":");
  const url = `http://${host}:${port}`;
  region.start("tensorboard", `${programs}/tensorboard`, "--load_fast=true", ...flags({ logdir, host, port }));
  const curves: Points[] = [];
  await expect(async () => {
    for (const run of runs.slice(curves.length)) {
      const points: Points = await (await fetch(`${url}/data/plugin/scalars/scalars?tag=loss&run=${run}`)).json();
      expect(points.at(-1)![1]).toBe(lastStep);
      curves.push(points);
    }
  }).toPass({ timeout: 120_000, intervals: [50] });
  return { url, curves };
}
