// The scalars in the TensorBoard files of runs, beside their use of GPUs and memory.
import { type UseQueryResult, useQueries } from "@tanstack/react-query";
import { type ReactNode, useMemo, useState } from "react";
import { read, type Schema, url } from "../api";
import { Overlay, strokeOf, type Trace } from "../overlay";
import { Card, Pager, Problem, Select } from "../parts";
import { useParam } from "../router";

export type RunKey = { Namespace: string; ID: string };
type RunCurves = Schema["apitype.RunCurves"];
type Curve = Schema["apitype.Curve"];
type Usage = Schema["apitype.ItemUsage"];
type Item = Schema["apitype.ItemCurves"] & { run: number; label: string };

const pageSize = 32; // items in a response
const maxTags = 12;
const maxTraces = 100; // of a chart
const curveInterval = 2000; // milliseconds
const usageInterval = 5000;
const endedInterval = 30_000; // a run can be started again

const measures = [
  ["GPU use in %", "GPUPercent"],
  ["GPU memory in MiB", "GPUMemoryMiB"],
  ["Memory in MiB", "MemoryMiB"],
] as const;

const unique = <T,>(values: T[]) => [...new Set(values)];
const joined = (...words: (string | false)[]) => words.filter(Boolean).join(" ");
const combine = <T,>(results: UseQueryResult<T>[]) => ({
  data: results.map((result) => result.data),
  error: results.find((result) => result.error)?.error ?? null,
});

/** Returns the exponential moving average without its bias toward zero. */
function smoothed(values: (number | null)[], weight: number) {
  let [sum, total] = [0, 0];
  return values.map((v) => {
    if (v === null) return null;
    sum = sum * weight + v;
    total = total * weight + 1;
    return sum / total;
  });
}

/** Returns the first step that each later attempt has added to a curve. */
function restartSteps({ Steps, Times }: Curve, restarts: number[]): number[] {
  return restarts.flatMap((from, i) => Steps![Times!.findIndex((t) => t >= from && !(t >= restarts[i + 1]))] ?? []);
}

function itemsOf(runs: RunKey[], responses: (RunCurves | undefined)[]): Item[] {
  return responses.flatMap((response, run) =>
    (response?.Items ?? []).map((item) => {
      const values = Object.entries(item.Values ?? {}).map(([name, value]) => `${name}=${value}`);
      const label = joined(runs.length > 1 && runs[run].ID, response!.Total > 1 && joined(item.Item, ...values));
      return { ...item, run, label };
    }),
  );
}

/** Returns the traces by tag. Each item has a color, or each folder if there is only one item. */
function scalarCharts(items: Item[], hidden: string[], smoothing: number) {
  const foldersOf = (item: Item) => unique(item.Curves?.map((curve) => curve.Folder) ?? []);
  const legend = items.length === 1 ? foldersOf(items[0]) : items.map((item) => item.label);
  const charts = new Map<string, Trace[]>();
  for (const item of items) {
    const several = foldersOf(item).length > 1;
    for (const curve of item.Curves ?? []) {
      const entry = items.length === 1 ? curve.Folder : item.label;
      if (hidden.includes(entry)) continue;
      if (!charts.has(curve.Tag)) charts.set(curve.Tag, []);
      charts.get(curve.Tag)!.push({
        label: joined(item.label, several && curve.Folder),
        stroke: strokeOf(legend.indexOf(entry)),
        x: curve.Steps!,
        y: smoothed(curve.Values!, smoothing),
        restarts: restartSteps(curve, item.Restarts ?? []),
      });
    }
  }
  const crowded = [...charts.values()].some((traces) => traces.length > maxTraces);
  const sorted = [...charts.keys()].sort().map((tag) => [tag, charts.get(tag)!.slice(0, maxTraces)] as const);
  return { legend, crowded, charts: sorted };
}

/** Returns one measure of an item against the minutes since its start, with a gap between two attempts. */
function usageTrace(item: Item, stroke: string, usage: Usage | undefined, key: (typeof measures)[number][1]): Trace {
  const attempts = usage?.Attempts ?? [];
  const minute = (time: number) => (time - (attempts[0]?.[0].Time ?? 0)) / 60_000;
  const restarts = (item.Restarts ?? []).map(minute).filter((x) => x > 0);
  const trace: Trace = { label: item.label, stroke, x: [], y: [], restarts };
  function add(time: number, value: number | null) {
    if (minute(time) <= (trace.x.at(-1) ?? -1)) return;
    trace.x.push(minute(time));
    trace.y.push(value);
  }
  attempts.forEach((samples, i) => {
    if (i > 0) add(samples![0].Time - 1, null);
    for (const sample of samples!) add(sample.Time, sample[key] ?? null);
  });
  return trace;
}

function usageCharts(items: Item[], hidden: string[], usage: (Usage[] | undefined)[]) {
  const of = (item: Item) => usage[item.run]?.find((u) => u.Item === item.Item);
  const isShown = (trace: Trace) => !hidden.includes(trace.label) && trace.y.some((y) => y !== null);
  return measures
    .map(([title, key]) => {
      const traces = items.map((item, i) => usageTrace(item, strokeOf(i), of(item), key));
      return [title, traces.filter(isShown).slice(0, maxTraces)] as const;
    })
    .filter(([, traces]) => traces.length);
}

function useCurves(runs: RunKey[], filter: string, offset: string, limit: number) {
  const path = (kind: string, run: RunKey) =>
    url`/v1/runs/${kind}/${run.ID}?namespace=${run.Namespace}&offset=${offset}`;
  const curves = useQueries({
    combine: combine<RunCurves>,
    queries: runs.map((run) => ({
      ...read<RunCurves>(path("curves", run) + url`&q=${filter}&limit=${limit}`),
      refetchInterval: ({ state: { data } }: { state: { data?: RunCurves } }) =>
        data?.Ended && !data.Loading ? endedInterval : curveInterval,
    })),
  });
  const usage = useQueries({
    combine: combine<Usage[]>,
    queries: runs.map((run, i) => ({
      ...read<Usage[]>(path("usage", run), [], curves.data[i]?.Ended ? endedInterval : usageInterval),
      enabled: !!curves.data[i],
    })),
  });
  return { curves: curves.data, usage: usage.data, error: curves.error };
}

/** Overlays the items of runs. With a teaser, the card shows that in place of its controls, and only a few charts. */
export function Curves({ runs, teaser }: { runs: RunKey[]; teaser?: ReactNode }) {
  const [filter, setFilter] = useParam("tag");
  const [offset, setOffset] = useParam("items", "0");
  const [smoothing, setSmoothing] = useParam("smoothing", "0");
  const [scale, setScale] = useParam("scale", "linear");
  const [hidden, setHidden] = useState<string[]>([]);
  const limit = teaser ? 1 : maxTags;
  const { curves, usage, error } = useCurves(runs, filter, offset, limit);

  const items = useMemo(() => itemsOf(runs, curves), [curves]);
  const { legend, charts, crowded } = useMemo(
    () => scalarCharts(items, hidden, +smoothing || 0),
    [items, hidden, smoothing],
  );
  const resources = useMemo(() => usageCharts(items, hidden, usage), [items, hidden, usage]);
  const loading = !error && curves.some((response) => !response || response.Loading);
  const cut = !teaser && (charts.length > limit || items.some((item) => item.MoreTags));
  const toggle = (entry: string) =>
    setHidden(hidden.includes(entry) ? hidden.filter((other) => other !== entry) : [...hidden, entry]);

  if (teaser && !charts.length) return null;

  const controls = (
    <>
      <input
        type="search"
        aria-label="Filter tags"
        placeholder="Filter tags"
        maxLength={80}
        value={filter}
        onChange={(event) => setFilter(event.target.value)}
      />
      <Select label="Smoothing" value={smoothing} set={setSmoothing} options={[["0", "none"], "0.6", "0.9", "0.99"]} />
      <Select label="Scale" value={scale} set={setScale} options={["linear", "log"]} />
      <Pager offset={+offset} size={pageSize} total={Math.max(...curves.map((c) => c?.Total ?? 0))} set={setOffset} />
    </>
  );
  return (
    <Card title={teaser ? "Latest training" : "Curves"} aside={teaser ?? controls}>
      <Problem error={error} />
      {unique(items.flatMap((item) => item.Warning ?? [])).map((warning) => (
        <p key={warning} className="notice warn">
          Warning: {warning}.
        </p>
      ))}
      <div className="overlays">
        {charts.slice(0, limit).map(([tag, traces]) => (
          <Overlay key={tag} title={tag} traces={traces} unit="step" log={scale === "log"} />
        ))}
        {resources.slice(0, teaser ? 1 : undefined).map(([title, traces]) => (
          <Overlay key={title} title={title} traces={traces} unit="minute" />
        ))}
      </div>
      {!teaser && (legend.length > 1 || hidden.length > 0) && (
        <div className="row traces">
          {legend.map((entry, i) => (
            <button key={i} aria-pressed={!hidden.includes(entry)} onClick={() => toggle(entry)}>
              <i className="swatch" style={{ background: strokeOf(i) }} /> {entry}
            </button>
          ))}
        </div>
      )}
      {loading && <p className="loading muted">Reading the event files…</p>}
      {!loading && !error && !items.some((item) => item.Curves) && (
        <p className="muted">
          {filter
            ? "No tag matches."
            : "Curves appear when the script writes TensorBoard files in its working directory."}
        </p>
      )}
      {items.some((item) => item.Restarts?.length) && <p className="muted">A dashed line marks a restart.</p>}
      {cut && <p className="muted">These are the first {limit} tags. The filter finds the others.</p>}
      {crowded && <p className="muted">A chart shows {maxTraces} lines. Hide some to see the others.</p>}
    </Card>
  );
}
